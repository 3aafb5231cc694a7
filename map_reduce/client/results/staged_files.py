"""Creates and removes staging folders, and fetches the files that tasks have written to them.

The tasks' side is in ``execution/pipeline/staging.py``. Until a staged file is published, the
script works with its *outline*, a small file with the same format and columns. The full file is
fetched only if it has to be modified.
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
from map_reduce.system.paths import to_extended_folder_path, to_forward_slashes
from map_reduce.util.fs import list_missing_folders

if TYPE_CHECKING:
    from map_reduce.readers.storage.store import RemoteStore

log = logging.getLogger(__name__)

ABANDONED_AFTER_S = 7 * 24 * 3600
"""Age at which a staging folder counts as abandoned, if file locks are not available."""

_tokens: dict[str, BinaryIO] = {}
"""The open, locked token file of each staging folder that this process owns.

It must be closed before the folder is removed, since Windows cannot delete a folder with open
files.
"""


class StagedFileHandle(NamedTuple):
    """A staged file, together with the storage options that are needed to access it."""

    file: StagedFile
    storage: Storage

    def fetch(self, path: Path) -> None:
        """Fetch the file to ``path``, without copying if possible. Raises OutputError, OSError."""
        file = self.file
        delete_file(path)
        try:
            if is_address(file.folder):
                _open_store(f"{file.folder}/{file.name}", self.storage).download(str(path))
            else:
                _link_or_move(Path(to_extended_folder_path(file.folder), file.name), path)
        except (FileNotFoundError, InputError) as error:
            raise self.make_lost_file_error(
                getattr(error, "strerror", None) or str(error)
            ) from None
        if (size_bytes := path.stat().st_size) != file.size_bytes:
            raise self.make_lost_file_error(f"it has {size_bytes} of {file.size_bytes} bytes")

    def make_lost_file_error(self, reason: str) -> OutputError:
        return OutputError(
            f"a task wrote a file to {self.file.folder}, but it cannot be read there "
            f"({reason}). Another save may have deleted it. Run the pipeline again"
        )


class Outlines(dict[Path, StagedFileHandle]):
    """Maps local placeholder files (outlines) to the staged files that they represent."""

    def fetch(self, path: Path) -> None:
        """Replace the placeholder at ``path`` with the full staged file, unless already done.

        Raises OutputError or OSError.
        """
        if path in self:
            self.pop(path).fetch(path)


def _link_or_move(source: Path, target: Path) -> None:
    try:
        # A hard link leaves the staged file in place, so a failed save can be retried.
        os.link(source, target)
    except OSError as error:
        (shutil.copyfile if error.errno == errno.EXDEV else replace_file)(source, target)


def _open_store(address: str, storage: Storage) -> RemoteStore:
    # Imported lazily, because few runs save to a remote store.
    from map_reduce.readers.storage import remote

    return remote.open_store(address, storage)


@contextlib.contextmanager
def open_staging(destination: str, storage: Storage, mode: str) -> Iterator[str]:
    """Create a staging folder that contains a token file, and yield its path or URL.

    If the folder cannot be created, an empty string is yielded instead.

    Staging folders of killed scripts are removed as well. The caller must remove the new folder.
    After an error, any local parent folders that were created for it are removed if they are empty.
    """
    folder = f"{destination}/.staging-{int(time.time())}-{os.urandom(12).hex()}"
    missing = (
        []
        if is_address(folder)
        else list_missing_folders(Path(to_extended_folder_path(destination)))
    )
    with contextlib.ExitStack() as undo, contextlib.ExitStack() as locks:
        undo.callback(_remove_if_empty, missing)
        try:
            if is_address(folder):
                _create_in_store(folder, storage, mode)
            else:
                _create_on_disk(folder, mode, locks)
        except Exception as error:  # noqa: BLE001
            # Without a staging folder, the script writes the files itself, and reports any error
            # then.
            log.info("tasks cannot write into %s: %s", destination, type(error).__name__)
            remove_staging(folder, storage)
            folder = ""
        yield folder
        undo.pop_all()


def _remove_if_empty(folders: list[Path]) -> None:
    for folder in folders:
        # This fails if the folder is not empty, or was never created.
        with contextlib.suppress(OSError):
            folder.rmdir()


def _create_on_disk(path: str, mode: str, locks: contextlib.ExitStack) -> None:
    folder = Path(to_extended_folder_path(path))
    folder.parent.mkdir(parents=True, exist_ok=True)
    for other in folder.parent.iterdir():
        if STAGING.fullmatch(other.name) and _is_abandoned_on_disk(other, mode):
            remove_staging(to_forward_slashes(str(other)), Storage())
    folder.mkdir(INHERITING_FOLDER_MODE)
    token = _tokens[path] = open(folder / TOKEN, "xb")  # noqa: SIM115
    locks.callback(_close_token, path)
    # Some network file systems do not support locks.
    with contextlib.suppress(OSError):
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
    # On a shared file system, a lock held by another machine might not be visible here.
    return not may_be_shared(device) or _is_obsolete(folder.name, mode)


def _is_obsolete(name: str, mode: str) -> bool:
    """Return whether another save's staging folder can be deleted.

    Only appending saves can run concurrently, and they keep each other's folders unless these are
    old.
    """
    return mode != "append" or time.time() - int(name.split("-")[1]) > ABANDONED_AFTER_S


def _create_in_store(folder: str, storage: Storage, mode: str) -> None:
    store = _open_store(folder, storage)
    destination = folder.rpartition("/")[0]
    store.call("pipe_file", f"{store.path}/{TOKEN}", b"map-reduce")
    # Test for the read permission, which is needed to copy files within the store.
    store.call("cat_file", f"{store.path}/{TOKEN}", start=0, end=1)
    for entry in store.call("ls", store.path.rpartition("/")[0] or "/", detail=True):
        name = entry["name"].rstrip("/").rpartition("/")[2]
        if STAGING.fullmatch(name) and not folder.endswith(name) and _is_obsolete(name, mode):
            remove_staging(f"{destination}/{name}", storage)


def remove_staging(folder: str, storage: Storage) -> None:
    """Delete a staging folder if it exists.

    The token file is deleted first, so that tasks stop adding files.
    """
    if not STAGING.fullmatch(folder.rpartition("/")[2]):
        return
    try:
        if is_address(folder):
            _remove_from_store(_open_store(folder, storage))
        elif os.path.isdir(path := to_extended_folder_path(folder)):
            _close_token(folder)
            delete_file(Path(path, TOKEN))
            # A task might still be adding a file, so the removal can need a second attempt.
            remove_tree(path)
            if os.path.isdir(path):
                shutil.rmtree(path)
    except Exception as error:  # noqa: BLE001  the next save to this folder retries
        log.warning("%s could not be deleted: %s", folder, type(error).__name__)


def _remove_from_store(store: RemoteStore) -> None:
    from map_reduce.readers.storage import conditional_writes, uploads
    from map_reduce.readers.storage.store import OBJECT_STORES

    # The folder might not exist, or might have contained only the token file.
    with contextlib.suppress(FileNotFoundError):
        if (token := f"{store.path}/{TOKEN}") in store.call("ls", store.path, detail=False):
            store.call("rm_file", token)
        uploads.abort_uploads(store, store.path)
        if store.address.partition("://")[0] in OBJECT_STORES:
            conditional_writes.delete(store, store.call("ls", store.path, detail=False))
        else:
            store.call("rm", store.path, recursive=True)
