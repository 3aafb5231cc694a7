"""Files and folders for data that must survive a crash.

The operations rely only on what a POSIX file system promises. After a crash, data in a file is
there if the file was synchronised before; otherwise any part of it can be there, in any order. A
file's name is there if the folder was synchronised. Renaming replaces a name completely or not at
all.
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
ADVICE = {
    errno.ENOSPC: "free some space there",
    errno.EDQUOT: "free some space there",
    errno.EROFS: "check its disk",
    errno.EACCES: "give this node's user write access",
}


def make_storage_error(what: str, folder: Path, error: OSError) -> ConfigError:
    """Return the error of a node that cannot use a folder for its data; it says what to do."""
    advice = ADVICE.get(error.errno or 0)
    to_do = f"; {advice}, then start the node again" if advice else ""
    return ConfigError(f"cannot keep {what} in {folder}: {error.strerror}{to_do}")


class File(Protocol):
    """A file that is being written. All methods raise OSError if they fail."""

    def append(self, data: bytes) -> None:
        """Write all data at the end."""

    def overwrite(self, offset: int, data: bytes) -> None:
        """Write all data at this position; within one sector of the disk this happens completely or
        not at all."""

    def sync(self) -> None:
        """Return when everything that was written before this call is on disk."""

    def close(self) -> None: ...


class Folder(Protocol):
    """A folder. All methods raise OSError if they fail."""

    def read(self, name: str) -> bytes | None:
        """Return a file's bytes; None if it does not exist."""

    def create(self, name: str) -> File:
        """Make a new, empty file; it replaces a file of the same name."""

    def rename(self, old: str, new: str) -> None: ...

    def sync(self) -> None:
        """Return when all names, as they were at this call, are on disk."""

    def close(self) -> None: ...


class OsFile:
    """A file of the operating system."""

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
            offset = offset + written

    def sync(self) -> None:
        sync_data(self._descriptor)

    def close(self) -> None:
        os.close(self._descriptor)


class OsFolder:
    """A folder of the operating system; only one object can hold it at a time.

    Raises:
        ConfigError: another process, or this one, already holds it.
        OSError: the folder cannot be made or written to.
    """

    def __init__(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._path = path
        self._lock = open(path / LOCK_NAME, "ab")  # noqa: SIM115  # held until close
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
    """Return the folder and those above it, as far as they do not exist."""
    return [folder for folder in (path, *path.parents) if not os.path.lexists(folder)]
