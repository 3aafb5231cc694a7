"""Temporary folders, which are deleted even if their process is killed.

A node's temporary folder is deleted with it (:class:`ScratchFolder`). While the node lives, it
holds a lock on a file in the folder. If a folder's lock is free, its process was killed before it
could clean up; the next process that makes a folder deletes it.

tempfile and shutil are imported only if they are needed, because that takes longer than what a
small job does with files.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import sys
from pathlib import Path
from typing import BinaryIO

from map_reduce.util.fs import LOCK_NAME

PREFIX = "map-reduce-"

MAKING_PREFIX = ".making-map-reduce-"


def temporary_folder() -> str:
    """Return the folder for temporary files, as :func:`tempfile.gettempdir` does."""
    named = next(filter(None, map(os.environ.get, ("TMPDIR", "TEMP", "TMP"))), "/tmp")
    if "tempfile" not in sys.modules and os.access(f"{named}/", os.W_OK | os.X_OK):
        return os.path.abspath(named)
    import tempfile

    return tempfile.gettempdir()


def unnamed_file(folder: Path) -> BinaryIO:
    """Open a new file without a name in a folder of this process."""
    path = folder / os.urandom(8).hex()
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    path.unlink()
    return open(descriptor, "w+b")


def copy_file(file: Path, to: Path) -> None:
    """Copy the file's contents."""
    import shutil

    shutil.copyfile(file, to)


def remove(folder: Path) -> None:
    """Delete a folder with all that it holds, as far as possible."""
    try:
        folder.rmdir()  # most are empty
    except FileNotFoundError:
        pass
    except OSError:
        import shutil

        shutil.rmtree(folder, ignore_errors=True)


class ScratchFolder:
    """A new temporary folder, deleted by :meth:`close`."""

    def __init__(self) -> None:
        remove_abandoned()
        self._owner_pid = os.getpid()
        unlocked = Path(temporary_folder(), MAKING_PREFIX + os.urandom(8).hex())
        unlocked.mkdir(mode=0o700)
        self._lock = open(unlocked / LOCK_NAME, "w")  # noqa: SIM115  # held while the node lives
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        # Rename the folder only now: under this name others would find it without a lock, and
        # delete it.
        self.path = unlocked.rename(
            unlocked.with_name(PREFIX + unlocked.name.removeprefix(MAKING_PREFIX))
        )

    def folder(self, name: str) -> Path:
        """Return a subfolder; it is made if missing."""
        path = self.path / name
        path.mkdir(exist_ok=True)
        return path

    def close(self) -> None:
        if os.getpid() != self._owner_pid:
            return  # the folder belongs to the parent process
        with contextlib.suppress(OSError):
            if os.listdir(self.path) == [LOCK_NAME]:
                (self.path / LOCK_NAME).unlink()
        remove(self.path)
        self._lock.close()


def remove_abandoned() -> None:
    """Delete this user's temporary folders whose owner is gone."""
    try:
        with os.scandir(temporary_folder()) as entries:
            folders = [entry for entry in entries if entry.name.startswith(PREFIX)]
    except PermissionError:  # one can make files there, but not list them
        return
    for folder in folders:
        # Other processes can delete files meanwhile, and some belong to other users.
        with contextlib.suppress(OSError):
            if folder.is_symlink() or folder.stat().st_uid != os.getuid():
                continue
            with open(os.path.join(folder, LOCK_NAME), "r+") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                remove(Path(folder))
