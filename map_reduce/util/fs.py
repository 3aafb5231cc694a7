"""File and folder interfaces for data that must survive a crash.

The operations rely only on the guarantees of a POSIX file system:

- A file's data survives a crash if the file was synced. Otherwise any subset of the writes can
  survive, regardless of their order.
- A file's name survives if its folder was synced.
- A rename replaces a name atomically.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Protocol

from map_reduce.errors import ConfigError
from map_reduce.system.files import (
    lock_file,
    open_descriptor,
    replace_file,
    sync_data,
    sync_path,
    write_at,
)

LOCK_NAME = "owner.lock"
HINTS = {
    errno.ENOSPC: "free some space there",
    errno.EDQUOT: "free some space there",
    errno.EROFS: "check its disk",
    errno.EACCES: "give this node's user write access",
}


def make_storage_error(what: str, folder: Path, error: OSError) -> ConfigError:
    """Return a ConfigError, with a hint if possible, for a node's unusable data folder."""
    hint = HINTS.get(error.errno or 0)
    to_do = f"; {hint}, then start the node again" if hint else ""
    return ConfigError(f"cannot keep {what} in {folder}: {error.strerror}{to_do}")


class File(Protocol):
    """A file that is open for writing. All methods raise OSError on failure."""

    def append(self, data: bytes) -> None:
        """Write all of ``data`` at the end of the file."""

    def overwrite(self, offset: int, data: bytes) -> None:
        """Write all of ``data`` at ``offset``. A write within a single disk sector is atomic."""

    def sync(self) -> None:
        """Block until all previously written data is on disk."""

    def close(self) -> None: ...


class Folder(Protocol):
    """A folder for durable files. All methods raise OSError on failure."""

    def read(self, name: str) -> bytes | None:
        """Return a file's contents, or None if the file does not exist."""

    def create(self, name: str) -> File:
        """Create an empty file, replacing any existing file with the same name."""

    def rename(self, old: str, new: str) -> None: ...

    def sync(self) -> None:
        """Block until the folder's current entries are on disk."""

    def close(self) -> None: ...


class OsFile:
    """A :class:`File` backed by the real file system."""

    def __init__(self, path: Path) -> None:
        self._descriptor = open_descriptor(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        self._end = 0

    def append(self, data: bytes) -> None:
        self.overwrite(self._end, data)
        self._end += len(data)

    def overwrite(self, offset: int, data: bytes) -> None:
        view = memoryview(data)
        while view:
            written = write_at(self._descriptor, view, offset)
            view = view[written:]
            offset += written

    def sync(self) -> None:
        sync_data(self._descriptor)

    def close(self) -> None:
        os.close(self._descriptor)


class OsFolder:
    """A :class:`Folder` backed by the real file system, and locked for exclusive use.

    Raises:
        ConfigError: the folder is already locked, by this process or another.
        OSError: the folder cannot be created or is not writable.
    """

    def __init__(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._path = path
        # The file stays open until close(), because closing it releases the lock.
        self._lock = open(path / LOCK_NAME, "ab")  # noqa: SIM115
        try:
            lock_file(self._lock.fileno())
        except BlockingIOError:
            self._lock.close()
            raise ConfigError(
                f"{path} is in use by another node; stop that node, or choose another data folder "
                "(MR_DATA_FOLDER)"
            ) from None

    def __str__(self) -> str:
        return str(self._path)

    def read(self, name: str) -> bytes | None:
        try:
            return (self._path / name).read_bytes()
        except FileNotFoundError:
            return None

    def create(self, name: str) -> OsFile:
        return OsFile(self._path / name)

    def rename(self, old: str, new: str) -> None:
        replace_file(self._path / old, self._path / new)

    def sync(self) -> None:
        sync_path(self._path)

    def close(self) -> None:
        self._lock.close()


def list_missing_folders(path: Path) -> list[Path]:
    """Return the folders among ``path`` and its ancestors that do not exist, innermost first."""
    return [folder for folder in (path, *path.parents) if not os.path.lexists(folder)]
