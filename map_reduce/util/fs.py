"""Folders for data that must survive a crash, and folders that must not.

The operations rely only on what a POSIX file system promises. After a crash, data in a file is
there if the file was synchronised before; otherwise any part of it can be there, in any order. A
file's name is there if the folder was synchronised. Renaming replaces a name completely or not at
all.

A node's temporary folder is deleted with it (:class:`Scratch`). While the node lives, it holds a
lock on a file in the folder. If a folder's lock is free, its process was killed before it could
clean up; the next process that makes a folder deletes it.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
import sys
from pathlib import Path
from typing import BinaryIO, Protocol

from map_reduce.errors import ConfigError

LOCK_NAME = "owner.lock"

ADVICE = {
    errno.ENOSPC: "free some space there",
    errno.EDQUOT: "free some space there",
    errno.EROFS: "see that its disk is in order",
    errno.EACCES: "let this node's user write there",
}


def cannot_keep(what: str, folder: Path, error: OSError) -> ConfigError:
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


def sync_path(path: Path) -> None:
    """Return when the contents of a file, or the names in a folder, are on disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class OsFile:
    """A file of the operating system."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        self._end = 0

    def append(self, data: bytes) -> None:
        self.overwrite(self._end, data)
        self._end += len(data)

    def overwrite(self, offset: int, data: bytes) -> None:
        view = memoryview(data)
        while view:
            written = os.pwrite(self._descriptor, view, offset)
            view, offset = view[written:], offset + written

    def sync(self) -> None:
        if hasattr(fcntl, "F_FULLFSYNC"):  # macOS: fsync leaves it in the disk's own cache
            fcntl.fcntl(self._descriptor, fcntl.F_FULLFSYNC)
        elif hasattr(os, "fdatasync"):
            os.fdatasync(self._descriptor)
        else:
            os.fsync(self._descriptor)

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
        self._lock = open(path / LOCK_NAME, "a")  # noqa: SIM115  # held until close
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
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
        (self._path / old).replace(self._path / new)

    def sync(self) -> None:
        sync_path(self._path)

    def close(self) -> None:
        self._lock.close()


# ----------------------------------------------------------------------
# The data folder of a node, to which no other user may write.
#
# Small Kubernetes clusters (kind, k3s, minikube) make volumes that all users can write to, and a
# container's user cannot change that. There a node stores its data in a closed folder inside.

INNER_NAME = "node"


def folder_inside(folder: Path) -> Path:
    """Return the folder in which a node stores its data: the given folder, or one inside it.

    Data inside stays there, even if the mode of the volume changes later. Data directly in the
    folder also stays where it is.
    """
    inner = folder / INNER_NAME
    if inner.is_dir() and not inner.is_symlink():
        return inner
    if (folder / "records").exists() or not os.path.ismount(folder):
        return folder
    return inner if folder.stat().st_mode & stat.S_IWOTH else folder


def make_private(folder: Path) -> None:
    """Make the folder, closed to other users. Others can read a folder that already exists.

    A group can write to it, because volumes of containers often come this way. Any other user who
    could write there could change this node's blocks and records.

    Raises:
        ConfigError: the folder cannot be made, or belongs to a user other than this one and root,
            or all users can write to it; the message says what to do.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        found = folder.stat()
    except OSError as error:
        raise cannot_keep("data", folder, error) from error
    me = os.geteuid()
    if me and found.st_uid not in (0, me):  # root accepts the folder of any user
        raise ConfigError(
            f"cannot keep data in {folder}: it belongs to user {found.st_uid}, and this node runs "
            f"as user {me}; change its owner with chown, or choose another data folder "
            "(MR_DATA_FOLDER)"
        )
    if found.st_mode & stat.S_IWOTH:
        raise ConfigError(
            f"cannot keep data in {folder}: every user of this machine can write to it; run chmod "
            f"o-w {folder}, or choose a new folder inside it (MR_DATA_FOLDER)"
        )


# ----------------------------------------------------------------------
# Temporary folders.
#
# tempfile and shutil are imported only if they are needed, because that takes longer than what a
# small job does with files.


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
    """Copy what is in the file."""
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


PREFIX = "map-reduce-"
MAKING_PREFIX = ".making-map-reduce-"


class Scratch:
    """A new temporary folder, deleted by :meth:`close`."""

    def __init__(self) -> None:
        remove_abandoned()
        self._owner_pid = os.getpid()
        made = Path(temporary_folder(), MAKING_PREFIX + os.urandom(8).hex())
        made.mkdir(mode=0o700)
        self._lock = open(made / LOCK_NAME, "w")  # noqa: SIM115  # held while the node lives
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        # Rename the folder only now: under this name others would find it without a lock, and
        # delete it.
        self.path = made.rename(made.with_name(PREFIX + made.name.removeprefix(MAKING_PREFIX)))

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
