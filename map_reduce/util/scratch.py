"""Temporary folders, which are deleted even if their process is killed.

A node's temporary folder is deleted with it (:class:`ScratchFolder`). While the node lives, it
holds a lock on a file in the folder. If a folder's lock is free, its process was killed before it
could clean up; the next process that makes a folder deletes it.

On a shared disk, a lock may hold only within one machine. So the file is named after the machine,
and a machine tests only its own locks. On a local disk it also tests those from before its last
reboot, also if containers had other host names then, and those of releases that named no machine.
On a disk without locks, the folder has no such file, and only its owner deletes it.

An idle node does not touch its folder, so the system's cleaner finds it old. systemd-tmpfiles skips
a locked folder, so the folder itself is locked too. Other cleaners ignore locks, so a node restores
its folder before it accepts work.

tempfile and shutil are imported only if they are needed, because that takes longer than what a
small job does with files.
"""

from __future__ import annotations

import contextlib
import errno
import os
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

from map_reduce.system import machine
from map_reduce.system.files import (
    DELETABLE,
    discard_file,
    disk_bytes,
    lasting_temporary_folder,
    lock_file,
    lock_folder,
    open_descriptor,
    remove_tree,
    replace_file,
    user_id,
)
from map_reduce.system.names import host_name
from map_reduce.util.fs import LOCK_NAME

PREFIX = "map-reduce-"

FREE_DISK_SHARE = 0.1
"""How much of the free space the downloads of a job can take."""

RESERVED_BYTES = 2 << 30
"""This does not count as free, because many workers can begin a download at the same time."""


def temporary_folder() -> str:
    """Return the folder for temporary files, as :func:`tempfile.gettempdir` does."""
    named = next(filter(None, map(os.environ.get, ("TMPDIR", "TEMP", "TMP"))), "/tmp")
    if "tempfile" not in sys.modules and os.access(f"{named}/", os.W_OK | os.X_OK):
        return os.path.abspath(named)
    import tempfile

    return tempfile.gettempdir()


def copy_file(file: Path, to: Path) -> None:
    """Copy the file's contents."""
    import shutil

    shutil.copyfile(file, to)


@contextlib.contextmanager
def temporary_path() -> Iterator[str]:
    """Yield the path of a new, private file, which is not open. It is deleted at the end, but stays
    readable for an ``OpenFile``."""
    path = os.path.join(temporary_folder(), PREFIX + os.urandom(8).hex())
    os.close(open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    try:
        yield path
    finally:
        discard_file(path)


def make_room(folder: Path, size_bytes: int) -> bool:
    """Delete the oldest downloads in a folder that is full. Returns whether a new one fits."""
    room_bytes = FREE_DISK_SHARE * (disk_bytes(folder)[1] - RESERVED_BYTES) - size_bytes
    kept_bytes = 0
    for path in sorted(folder.iterdir(), key=os.path.getmtime, reverse=True):
        kept_bytes += os.path.getsize(path)
        if kept_bytes > room_bytes:
            discard_file(path)
    return room_bytes > 0


class ScratchFolder:
    """A new temporary folder, deleted by :meth:`close`. Safe to use from many threads.

    Attributes:
        on_restore: called after :meth:`restore` has recreated folders, to set their permissions.
    """

    def __init__(self) -> None:
        remove_abandoned()
        self.on_restore: Callable[[], None] = lambda: None
        self._owner_pid = os.getpid()
        self._mutex = threading.RLock()  # a finalizer or a signal handler can re-enter
        self._is_closed = False
        self._subfolders: frozenset[Path] = frozenset()
        self._locks = contextlib.ExitStack()
        self.path = Path(_scratch_parent(), PREFIX + os.urandom(8).hex())
        self.path.mkdir(mode=0o700)
        self._uid = self.path.stat().st_uid  # a network file system can map it to another user
        self._acquire_locks()

    def __reduce__(self) -> NoReturn:
        # This also keeps a closed server in a module's global from being copied to the workers.
        raise TypeError("cannot pickle the temporary folder of a node")

    def _acquire_locks(self) -> None:
        self._locks.enter_context(lock_folder(self.path))
        unlocked = self.path / f"{LOCK_NAME}.new"
        file = self._locks.enter_context(open(unlocked, "wb", opener=DELETABLE))  # noqa: SIM115
        self._lock_path = unlocked
        try:
            lock_file(file.fileno())
        except OSError:  # this disk has no locks
            return
        # Under its final name, others would have found the file unlocked, and deleted the folder.
        self._lock_path = self.path / _name_own_lock(self.path)
        replace_file(unlocked, self._lock_path)

    def folder(self, name: str) -> Path:
        """Return a subfolder; it is made if missing."""
        path = self.path / name
        with self._mutex:
            path.mkdir(exist_ok=True)
            self._subfolders |= {path}
        return path

    def restore(self) -> None:
        """Recreate the folder, its lock file and its subfolders if a cleaner has deleted them.

        Raises:
            OSError: they cannot be created, or another user has taken the folder's name.
        """
        with self._mutex:
            if self._is_closed or self._is_intact():
                return
            self.path.mkdir(mode=0o700, exist_ok=True)
            # Other users know the name by now, and can create files in the parent folder.
            if self.path.is_symlink() or self.path.stat().st_uid != self._uid:
                raise PermissionError(errno.EACCES, "it was deleted and replaced", str(self.path))
            # The folder can also have been recreated as the parent of another, with a public mode.
            self.path.chmod(0o700)
            for path in self._subfolders:
                path.mkdir(exist_ok=True)
            self.on_restore()
            # Delete the old lock file first: unlocked, it would mark the folder as abandoned.
            discard_file(self._lock_path)
            self._locks.close()
            self._acquire_locks()

    def _is_intact(self) -> bool:
        try:
            is_own = self.path.lstat().st_uid == self._uid
        except FileNotFoundError:
            return False
        return is_own and all(map(os.path.exists, (self._lock_path, *self._subfolders)))

    def close(self) -> None:
        if os.getpid() != self._owner_pid:
            return  # the folder belongs to the parent process
        with self._mutex:
            self._is_closed = True
            self._locks.close()
        with contextlib.suppress(OSError):
            if os.listdir(self.path) == [self._lock_path.name]:
                discard_file(self._lock_path)
        _remove_or_abandon(self.path)


def _scratch_parent() -> str:
    """Return where scratch folders are made. Those of long-lived scripts hold persisted data."""
    return lasting_temporary_folder(temporary_folder())


def _remove_or_abandon(folder: Path) -> None:
    """Delete a folder. If a program holds one of its files, leave it to a later process."""
    remove_tree(folder)
    with contextlib.suppress(OSError):  # usually it is gone
        (folder / _name_own_lock(folder)).touch()


def _name_own_lock(folder: str | Path) -> str:
    """Return the name of this machine's lock file: HOST.IDENTITY.owner.lock. HOST is empty on a
    disk that is known to be local."""
    is_local = machine.is_known_to_be_local(os.stat(folder).st_dev)
    names = "" if is_local else host_name(), machine.identity()
    host, identity = ("".join(filter(str.isalnum, name)) for name in names)
    return f"{host}.{identity}.{LOCK_NAME}"


def _find_reliable_lock(folder: str) -> str | None:
    """Return the folder's lock file, if this machine can tell whether its owner holds the lock."""
    own_host, own_identity, _ = _name_own_lock(folder).split(".", 2)
    for name in os.listdir(folder):
        if name.endswith(LOCK_NAME):
            host, _, identity = name.removesuffix(LOCK_NAME).rstrip(".").partition(".")
            if identity == own_identity or (
                host in ("", own_host) and not machine.may_be_shared(os.stat(folder).st_dev)
            ):
                return os.path.join(folder, name)
    return None


def remove_abandoned() -> None:
    """Delete this user's temporary folders whose owner is gone."""
    try:
        with os.scandir(_scratch_parent()) as entries:
            folders = [entry for entry in entries if entry.name.startswith(PREFIX)]
    except PermissionError:  # one can make files there, but not list them
        return
    for folder in folders:
        # Other processes can delete files meanwhile, and some belong to other users.
        with contextlib.suppress(OSError):
            if folder.is_symlink() or folder.stat().st_uid != user_id():
                continue
            if (path := _find_reliable_lock(folder.path)) is None:
                continue
            with open(path, "r+b", opener=DELETABLE) as lock:
                lock_file(lock.fileno())
            _remove_or_abandon(Path(folder))
