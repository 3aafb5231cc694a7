"""Temporary folders that are cleaned up even if their process is killed.

A node's temporary folder (:class:`ScratchFolder`) is deleted when the node closes. While the node
runs, it holds a lock on a file in that folder. An unlocked file means that the owner was killed
before it could clean up, and the next process that creates such a folder deletes the abandoned one.

On a shared disk, a lock might be visible only on the machine that holds it. The lock file is
therefore named after the machine, and each machine tests only its own locks. On a local disk, a
machine also tests locks from before its last reboot, even if its containers had different host
names then, and locks from releases that did not record the machine. On a disk that does not support
locks, the folder has no lock file, and only its owner deletes it.

An idle node does not touch its folder, so the system's temp file cleaner can consider it stale.
systemd-tmpfiles skips locked folders, so the folder itself is locked too. Other cleaners ignore
locks, so a node restores its folder before it accepts work.

tempfile and shutil are imported lazily, because importing them takes longer than all of a small
job's file operations.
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
    durable_temporary_folder,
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

FREE_DISK_FRACTION = 0.1
"""Maximum fraction of the free disk space that a job's downloads can use."""

RESERVED_BYTES = 2 << 30
"""Disk space that is not counted as free, because many workers can start downloads concurrently."""


def temporary_folder() -> str:
    """Return the folder for temporary files, as :func:`tempfile.gettempdir` does."""
    named = next(filter(None, map(os.environ.get, ("TMPDIR", "TEMP", "TMP"))), "/tmp")
    if "tempfile" not in sys.modules and os.access(f"{named}/", os.W_OK | os.X_OK):
        return os.path.abspath(named)
    import tempfile

    return tempfile.gettempdir()


def copy_file(file: Path, to: Path) -> None:
    """Copy a file's contents to the path ``to``."""
    import shutil

    shutil.copyfile(file, to)


@contextlib.contextmanager
def temporary_path() -> Iterator[str]:
    """Create a private temporary file, and yield its path without keeping it open.

    The file is deleted when the block exits, but an existing ``OpenFile`` can still read it.
    """
    path = os.path.join(temporary_folder(), PREFIX + os.urandom(8).hex())
    os.close(open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    try:
        yield path
    finally:
        discard_file(path)


def evict_downloads(folder: Path, size_bytes: int) -> bool:
    """Evict a folder's oldest downloads as needed, and return whether ``size_bytes`` fit."""
    capacity_bytes = FREE_DISK_FRACTION * (disk_bytes(folder)[1] - RESERVED_BYTES) - size_bytes
    kept_bytes = 0
    for path in sorted(folder.iterdir(), key=os.path.getmtime, reverse=True):
        kept_bytes += os.path.getsize(path)
        if kept_bytes > capacity_bytes:
            discard_file(path)
    return capacity_bytes > 0


class ScratchFolder:
    """A temporary folder that is deleted by :meth:`close`. This class is thread-safe.

    Attributes:
        on_restore: called after :meth:`restore` has recreated folders, to set their permissions.
    """

    def __init__(self) -> None:
        remove_abandoned()
        self.on_restore: Callable[[], None] = lambda: None
        self._owner_pid = os.getpid()
        # The lock is reentrant because a finalizer or a signal handler can call back into this
        # object.
        self._mutex = threading.RLock()
        self._is_closed = False
        self._subfolders: frozenset[Path] = frozenset()
        self._locks = contextlib.ExitStack()
        self.path = Path(_scratch_parent(), PREFIX + os.urandom(8).hex())
        self.path.mkdir(mode=0o700)
        # Read the owner back, because a network file system can map our user id to a different one.
        self._uid = self.path.stat().st_uid
        self._acquire_locks()

    def __reduce__(self) -> NoReturn:
        # Raising here also stops a closed server in a module global from being sent to workers.
        raise TypeError("cannot pickle the temporary folder of a node")

    def _acquire_locks(self) -> None:
        self._locks.enter_context(lock_folder(self.path))
        unlocked = self.path / f"{LOCK_NAME}.new"
        file = self._locks.enter_context(open(unlocked, "wb", opener=DELETABLE))  # noqa: SIM115
        self._lock_path = unlocked
        try:
            lock_file(file.fileno())
        except OSError:
            # This file system does not support locks.
            return
        # Rename the file only once it is locked. Otherwise another process could find it unlocked
        # and delete the folder.
        self._lock_path = self.path / _own_lock_name(self.path)
        replace_file(unlocked, self._lock_path)

    def folder(self, name: str) -> Path:
        """Return the path of a subfolder, creating the subfolder if necessary."""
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
            # Another user could have recreated the folder, because its name is visible by now and
            # its parent is shared.
            if self.path.is_symlink() or self.path.stat().st_uid != self._uid:
                raise PermissionError(errno.EACCES, "it was deleted and replaced", str(self.path))
            # The folder might also have been recreated as a parent directory, with a permissive
            # mode.
            self.path.chmod(0o700)
            for path in self._subfolders:
                path.mkdir(exist_ok=True)
            self.on_restore()
            # Delete the old lock file before unlocking it, or the folder would appear abandoned.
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
            # This is a forked child, and the folder belongs to its parent.
            return
        with self._mutex:
            self._is_closed = True
            self._locks.close()
        with contextlib.suppress(OSError):
            if os.listdir(self.path) == [self._lock_path.name]:
                discard_file(self._lock_path)
        _remove_or_abandon(self.path)


def _scratch_parent() -> str:
    """Return the parent of all scratch folders, which must be suitable for long-lived data."""
    return durable_temporary_folder(temporary_folder())


def _remove_or_abandon(folder: Path) -> None:
    """Delete a folder. If a file in it is still in use, mark it for a later process to delete."""
    remove_tree(folder)
    # Usually the folder no longer exists, so creating the lock file fails.
    with contextlib.suppress(OSError):
        (folder / _own_lock_name(folder)).touch()


def _own_lock_name(folder: str | Path) -> str:
    """Return the name of this machine's lock file, in the form HOST.IDENTITY.owner.lock.

    HOST is empty if the disk is known to be local.
    """
    is_local = machine.is_known_to_be_local(os.stat(folder).st_dev)
    names = "" if is_local else host_name(), machine.identity()
    host, identity = ("".join(filter(str.isalnum, name)) for name in names)
    return f"{host}.{identity}.{LOCK_NAME}"


def _find_reliable_lock(folder: str) -> str | None:
    """Return a folder's lock file, or None if this machine cannot reliably test the lock."""
    own_host, own_identity, _ = _own_lock_name(folder).split(".", 2)
    for name in os.listdir(folder):
        if name.endswith(LOCK_NAME):
            host, _, identity = name.removesuffix(LOCK_NAME).rstrip(".").partition(".")
            if identity == own_identity or (
                host in ("", own_host) and not machine.may_be_shared(os.stat(folder).st_dev)
            ):
                return os.path.join(folder, name)
    return None


def remove_abandoned() -> None:
    """Delete the current user's scratch folders whose owning process has exited."""
    try:
        with os.scandir(_scratch_parent()) as entries:
            folders = [entry for entry in entries if entry.name.startswith(PREFIX)]
    except PermissionError:
        # The temporary directory is writable, but cannot be listed.
        return
    for folder in folders:
        # Ignore errors: other processes can delete files concurrently, and some belong to other
        # users.
        with contextlib.suppress(OSError):
            if folder.is_symlink() or folder.stat().st_uid != user_id():
                continue
            if (path := _find_reliable_lock(folder.path)) is None:
                continue
            with open(path, "r+b", opener=DELETABLE) as lock:
                lock_file(lock.fileno())
            _remove_or_abandon(Path(folder))
