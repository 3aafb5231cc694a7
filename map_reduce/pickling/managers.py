"""Sends the objects of a ``multiprocessing.Manager`` to workers on the script's machine.

A manager admits only processes that have its key. Pickles are sent to other machines and are
stored, so they never contain it. They name a file with the key, which only the script's user can
read, and which ``multiprocessing`` deletes with its temporary folder when the script ends.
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
from map_reduce.pickling.script_files import FileIdentity, stamp_file

_key_files: dict[bytes, FileIdentity] = {}
_kept_objects: set[tuple[Any, str]] = set()


def reduce_proxy(proxy: Any) -> Any:
    """Reduce an object of a manager, together with the place of its key."""
    reduced = proxy.__reduce_ex__(PROTOCOL)
    key = bytes(proxy._authkey)
    if getattr(reduced[0], "__name__", "") != "RebuildProxy":  # its class has a way of its own
        return reduced
    rebuild, (*arguments, options) = reduced
    options = {name: value for name, value in options.items() if name != "authkey"}
    if not PROCESS.is_worker:
        if key not in _key_files or _read_key(_key_files[key]) != key:
            _key_files[key] = _write_key(key)
        if (name := (proxy._token.address, proxy._id)) not in _kept_objects:
            # The script can drop its proxy before a worker has one. This reference is never
            # given back, so the object lasts as long as its manager.
            with contextlib.suppress(OSError, EOFError):  # the manager has ended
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
    """Connect to an object of a manager. Pickles call this function.

    Args:
        is_default: whether the key is that of the script's process. A worker then takes it as its
            own, as a child process does, for the proxies that it finds inside shared objects.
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
    return stamp_file(file.name)


def _read_key(file: FileIdentity) -> bytes | None:
    try:
        return Path(file[0]).read_bytes() if stamp_file(file[0]) == file else None
    except OSError:
        return None
