"""Sends ``multiprocessing.Manager`` proxies to workers on the script's machine.

A manager accepts only processes that know its authentication key. Pickles are stored and sent to
other machines, so they never contain the key. Instead, they refer to a key file that only the
script's user can read. ``multiprocessing`` deletes the file with its temporary folder when the
script exits.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import tempfile
from multiprocessing import util
from pathlib import Path
from typing import Any

from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.process_state import PROCESS
from map_reduce.pickling.script_files import FileIdentity, get_file_identity

_key_files: dict[bytes, FileIdentity] = {}
_kept_objects: set[tuple[Any, str]] = set()


def reduce_proxy(proxy: Any) -> Any:
    """Reduce a manager proxy, replacing its authentication key with a reference to a key file."""
    reduced = proxy.__reduce_ex__(PROTOCOL)
    key = bytes(proxy._authkey)
    # Leave the proxy alone if its class defines its own pickling.
    if getattr(reduced[0], "__name__", "") != "RebuildProxy":
        return reduced
    rebuild, (*arguments, options) = reduced
    options = {name: value for name, value in options.items() if name != "authkey"}
    if not PROCESS.is_worker:
        if key not in _key_files or _read_key(_key_files[key]) != key:
            _key_files[key] = _write_key(key)
        if (name := (proxy._token.address, proxy._id)) not in _kept_objects:
            # The script can drop its proxy before a worker has created one. So take an extra
            # reference that is never released, which keeps the object alive as long as its manager.
            # The suppressed errors mean that the manager has shut down.
            with contextlib.suppress(OSError, EOFError):
                rebuild(*arguments, {**options, "authkey": key})._close.cancel()
                _kept_objects.add(name)
    is_default = key == multiprocessing.current_process().authkey
    return load_proxy, (rebuild, tuple(arguments), options, _key_files.get(key), is_default)


def load_proxy(
    rebuild: Any,
    arguments: tuple[Any, ...],
    options: dict[str, Any],
    key_file: FileIdentity | None,
    is_default: bool,
) -> Any:
    """Recreate a manager proxy, and connect it to its manager. Called during unpickling.

    Args:
        is_default: whether the key is the script process's own ``authkey``. If so, a worker adopts
            it like a child process, so that proxies nested inside shared objects work too.
    """
    if key_file is not None and (key := _read_key(key_file)) is not None:
        _key_files[key] = key_file
        options = {**options, "authkey": key}
        if is_default and PROCESS.is_worker:
            multiprocessing.current_process().authkey = key
    return rebuild(*arguments, options)


def _write_key(key: bytes) -> FileIdentity:
    with tempfile.NamedTemporaryFile(prefix="key-", dir=util.get_temp_dir(), delete=False) as file:
        file.write(key)
    return get_file_identity(file.name)


def _read_key(file: FileIdentity) -> bytes | None:
    try:
        return Path(file[0]).read_bytes() if get_file_identity(file[0]) == file else None
    except OSError:
        return None
