"""Makes and removes staging folders, and reaches the files that tasks have put there.

``execution/pipeline/staging.py`` is the side of the tasks. Until a staged file is published, its
outline takes its place in this process. The file itself is fetched only if it must be changed.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, NamedTuple

from map_reduce.client.inputs.discovery.saved_folders import STAGING
from map_reduce.errors import InputError, OutputError
from map_reduce.execution.pipeline.staging import TOKEN, StagedFile
from map_reduce.messages import Storage
from map_reduce.readers.storage.local import is_address
from map_reduce.system.files import (
    DELETABLE,
    INHERITING_FOLDER_MODE,
    delete_file,
    lock_file,
    remove_tree,
    replace_file,
)
from map_reduce.system.machine import may_be_shared
from map_reduce.system.paths import long_folder, with_slashes
from map_reduce.util.fs import list_missing_folders

if TYPE_CHECKING:
    from map_reduce.readers.storage.store import RemoteStore

log = logging.getLogger(__name__)

ABANDONED_AFTER_S = 7 * 24 * 3600
"""Without locks, a staging folder of this age is taken for that of a script that was killed."""

_tokens: dict[str, BinaryIO] = {}
"""The locked token of each staging folder of this process. Windows deletes no folder with an open
file."""


class ReachableFile(NamedTuple):
    """A staged file, with the options for its store."""

    file: StagedFile
    storage: Storage

    def fetch(self, path: Path) -> None:
        """Put the file at this path, without a copy if possible. Raises OutputError, OSError."""
        file = self.file
        delete_file(path)
        try:
            if is_address(file.folder):
                _open_store(f"{file.folder}/{file.name}", self.storage).download(str(path))
            else:
                _take(Path(long_folder(file.folder), file.name), path)
        except (FileNotFoundError, InputError) as error:
            raise self.lost_error(getattr(error, "strerror", None) or str(error)) from None
        if (size_bytes := path.stat().st_size) != file.size_bytes:
            raise self.lost_error(f"it has {size_bytes} of {file.size_bytes} bytes")

    def lost_error(self, reason: str) -> OutputError:
        return OutputError(
            f"a task wrote a file to {self.file.folder}, but it cannot be read there "
            f"({reason}). Another save may have deleted it. Run the pipeline again"
        )


class Outlines(dict[Path, ReachableFile]):
    """The local files that are only outlines, each with the file that it stands for."""

    def fetch(self, path: Path) -> None:
        """Replace a file with the whole one, if it is an outline. Raises OutputError, OSError."""
        if path in self:
            self.pop(path).fetch(path)


def _take(source: Path, target: Path) -> None:
    try:
        os.link(source, target)  # if the save fails, it can be repeated
    except OSError as error:
        (shutil.copyfile if error.errno == errno.EXDEV else replace_file)(source, target)


def _open_store(address: str, storage: Storage) -> RemoteStore:
    from map_reduce.readers.storage import remote  # late: few runs save in a store

    return remote.open_store(address, storage)


@contextlib.contextmanager
def open_staging(destination: str, storage: Storage, mode: str) -> Iterator[str]:
    """Make a staging folder with its token, and yield its path or address; "" if that fails.

    Those of killed scripts are removed first. The caller removes the new one. After an error, the
    local folders that were made for it are removed if they are empty.
    """
    folder = f"{destination}/.staging-{int(time.time())}-{os.urandom(12).hex()}"
    missing = [] if is_address(folder) else list_missing_folders(Path(long_folder(destination)))
    with contextlib.ExitStack() as undo, contextlib.ExitStack() as locks:
        undo.callback(_remove_if_empty, missing)
        try:
            if is_address(folder):
                _make_in_store(folder, storage, mode)
            else:
                _make_on_disk(folder, mode, locks)
        except Exception as error:  # noqa: BLE001  the script then writes the files, or says why not
            log.info("tasks cannot write into %s: %s", destination, type(error).__name__)
            remove_staging(folder, storage)
            folder = ""
        yield folder
        undo.pop_all()


def _remove_if_empty(folders: list[Path]) -> None:
    for folder in folders:
        with contextlib.suppress(OSError):  # it has files, or could not be made
            folder.rmdir()


def _make_on_disk(path: str, mode: str, locks: contextlib.ExitStack) -> None:
    folder = Path(long_folder(path))
    folder.parent.mkdir(parents=True, exist_ok=True)
    for other in folder.parent.iterdir():
        if STAGING.fullmatch(other.name) and _is_abandoned_on_disk(other, mode):
            remove_staging(with_slashes(str(other)), Storage())
    folder.mkdir(INHERITING_FOLDER_MODE)
    token = _tokens[path] = open(folder / TOKEN, "xb")  # noqa: SIM115
    locks.callback(_close_token, path)
    with contextlib.suppress(OSError):  # some network file systems have no locks
        lock_file(token.fileno())


def _close_token(folder: str) -> None:
    if (token := _tokens.pop(folder, None)) is not None:
        token.close()


def _is_abandoned_on_disk(folder: Path, mode: str) -> bool:
    try:
        with open(folder / TOKEN, "r+b", opener=DELETABLE) as token:
            lock_file(token.fileno())
            device = os.fstat(token.fileno()).st_dev
    except (BlockingIOError, PermissionError):
        return False
    except OSError:
        return _is_obsolete(folder.name, mode)
    # The lock of another machine may not be visible here.
    return not may_be_shared(device) or _is_obsolete(folder.name, mode)


def _is_obsolete(name: str, mode: str) -> bool:
    """Only saves that append can run side by side, and all keep their files."""
    return mode != "append" or time.time() - int(name.split("-")[1]) > ABANDONED_AFTER_S


def _make_in_store(folder: str, storage: Storage, mode: str) -> None:
    store = _open_store(folder, storage)
    destination = folder.rpartition("/")[0]
    store.call("pipe_file", f"{store.path}/{TOKEN}", b"map-reduce")
    store.call("cat_file", f"{store.path}/{TOKEN}", start=0, end=1)  # a copy needs this right
    for entry in store.call("ls", store.path.rpartition("/")[0] or "/", detail=True):
        name = entry["name"].rstrip("/").rpartition("/")[2]
        if STAGING.fullmatch(name) and not folder.endswith(name) and _is_obsolete(name, mode):
            remove_staging(f"{destination}/{name}", storage)


def remove_staging(folder: str, storage: Storage) -> None:
    """Delete a staging folder, if it is there. The token goes first, so tasks add nothing more."""
    if not STAGING.fullmatch(folder.rpartition("/")[2]):
        return
    try:
        if is_address(folder):
            _remove_from_store(_open_store(folder, storage))
        elif os.path.isdir(path := long_folder(folder)):
            _close_token(folder)
            delete_file(Path(path, TOKEN))
            remove_tree(path)  # a task can be adding a file just now
            if os.path.isdir(path):
                shutil.rmtree(path)
    except Exception as error:  # noqa: BLE001  the next save there tries again
        log.warning("%s could not be deleted: %s", folder, type(error).__name__)


def _remove_from_store(store: RemoteStore) -> None:
    from map_reduce.readers.storage import conditional_writes, uploads
    from map_reduce.readers.storage.store import OBJECT_STORES

    with contextlib.suppress(FileNotFoundError):  # it is missing, or there was only the token
        if (token := f"{store.path}/{TOKEN}") in store.call("ls", store.path, detail=False):
            store.call("rm_file", token)
        uploads.abort_uploads(store, store.path)
        if store.address.partition("://")[0] in OBJECT_STORES:
            conditional_writes.delete(store, store.call("ls", store.path, detail=False))
        else:
            store.call("rm", store.path, recursive=True)
