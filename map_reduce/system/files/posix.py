"""File operations on Linux and macOS."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from map_reduce.system import IS_LINUX, IS_MACOS
from map_reduce.system.paths import AnyPath

_DESCRIPTORS_FOLDER = "/proc/self/fd" if IS_LINUX else "/dev/fd"
_PROBED_DESCRIPTORS = 1024

DELETABLE: Callable[[str, int], int] | None = None
"""The ``opener`` argument that lets a file be renamed or deleted while it is open."""

CAN_SEE_WRITERS = IS_LINUX
"""Whether :func:`has_other_writer` is supported on this system."""

INHERITING_FOLDER_MODE = 0o700
"""The mode for a private folder whose files must still inherit the parent folder's ACL."""

_ACL = "system.posix_acl_access"
_ACCESS_ATTRIBUTES = (_ACL, "system.nfs4_acl", "security.selinux")

_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)

# Python has no names for these macOS confstr constants.
_CS_DARWIN_USER_TEMP_DIR = 65537
_CS_DARWIN_USER_CACHE_DIR = 65538

read_at = os.pread
"""Read ``size`` bytes at ``offset`` from a descriptor, like ``os.pread``. Thread-safe.

The file position is preserved, but on Windows a concurrent ``read`` or ``write`` can observe a
temporary position.
"""

write_at = os.pwrite
"""Write data at an offset and return the byte count, like ``os.pwrite``. See also ``read_at``."""


def open_descriptor(path: AnyPath, flags: int) -> int:
    """Open a file in binary mode, so that it can be deleted while open. Usable as an ``opener``.

    A new file is accessible only to its owner. With ``O_APPEND``, writes from different processes
    do not interleave, and the descriptor cannot be used to truncate the file.
    """
    return os.open(path, flags, 0o600)


def open_no_follow(path: AnyPath) -> int:
    """Open a file for reading, without following symlinks or blocking on a FIFO."""
    return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)


def lock_file(descriptor: int, *, wait: bool = False) -> None:
    """Take an exclusive advisory lock on a file until it is closed.

    The lock does not prevent others from reading or writing the file.

    Raises:
        BlockingIOError: the file is already locked, possibly by this process.
    """
    fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)


@contextmanager
def lock_folder(folder: AnyPath) -> Iterator[None]:
    """Lock a folder, if its file system supports that, so that systemd-tmpfiles does not clean it.

    Programs started by this process do not inherit the lock. Never raises.
    """
    with ExitStack() as stack:
        with suppress(OSError):
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            # Use a shared lock, because on NFS an exclusive lock requires a writable descriptor.
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield


def sync_data(descriptor: int) -> None:
    """Flush a file's written data to disk, and wait until it is durable."""
    # On macOS, fsync leaves the data in the drive's cache.
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
            # SMB and some other file systems support nothing stronger than fsync.
            os.fsync(descriptor)
    else:
        getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_path(path: AnyPath) -> None:
    """Flush a file's contents or a folder's entries to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def replace_file(source: AnyPath, target: AnyPath) -> None:
    """Atomically rename a file or folder, replacing any existing file at ``target``."""
    os.replace(source, target)


def replace_equal_file(source: AnyPath, target: AnyPath) -> None:
    """Replace ``target`` with ``source``, which has equivalent contents.

    On Windows, ``target`` may be kept instead if it is in use.
    """
    os.replace(source, target)


def delete_file(path: AnyPath) -> None:
    """Delete a file, if it exists."""
    with suppress(FileNotFoundError):
        os.unlink(path)


discard_file = delete_file
"""Delete a file without retrying. A file in use may remain until its folder is removed."""


def remove_tree(folder: AnyPath) -> None:
    """Delete a folder and its contents on a best-effort basis. Never raises."""
    try:
        # Try the fast path first, because most folders are empty.
        os.rmdir(folder)
    except FileNotFoundError:
        pass
    except OSError:
        # Imported lazily, because the import takes longer than a small job's file operations.
        import shutil

        shutil.rmtree(folder, ignore_errors=True)


def changed_at_ns(status: os.stat_result) -> int:
    """Return a file's change time, which programs cannot set, or 0 if the system has none."""
    return status.st_ctime_ns


def allocated_bytes(status: os.stat_result) -> int:
    """Return the disk space that a file occupies."""
    return status.st_blocks * 512


def disk_bytes(folder: AnyPath) -> tuple[int, int]:
    """Return the total size of a folder's file system, and the space available to this user."""
    status = os.statvfs(folder)
    return status.f_blocks * status.f_frsize, status.f_bavail * status.f_frsize


def durable_temporary_folder(folder: str) -> str:
    """Return ``folder``, or an alternative if the system deletes old files from it.

    macOS deletes files from the user's temporary folder after three days without access, but not
    from the adjacent cache folder. Any other folder is returned unchanged. Never raises.
    """
    if IS_MACOS:
        # Not every user has these folders.
        with suppress(OSError):
            temporary = os.confstr(_CS_DARWIN_USER_TEMP_DIR)
            if temporary and os.path.samefile(folder, temporary):
                cache = os.confstr(_CS_DARWIN_USER_CACHE_DIR)
                if cache and os.access(cache, os.W_OK | os.X_OK):
                    return os.path.normpath(cache)
    return folder


def open_files_max() -> int | None:
    """Return this process's limit on open files and sockets, or None if there is no limit."""
    # Imported lazily, because early imports delay the start of a script's workers.
    import resource

    count, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if count == resource.RLIM_INFINITY else count


def read_attribute(path: AnyPath, name: str) -> bytes:
    """Return a file's extended attribute, or b"" if it is missing. Never raises."""
    try:
        return os.getxattr(path, name)
    except (AttributeError, OSError):
        return b""


def write_attribute(path: AnyPath, name: str, value: bytes) -> bool:
    """Set an extended attribute. Return False if the system or file system does not support it."""
    try:
        os.setxattr(path, name, value)
    except (AttributeError, OSError):
        return False
    return True


def user_id() -> int:
    """Return the ``st_uid`` of files that this process creates."""
    return os.geteuid()


def copy_owner(status: os.stat_result, descriptor: int) -> None:
    """Set an open file's owner and group to those in ``status``."""
    os.fchown(descriptor, status.st_uid, status.st_gid)


def read_access_list(path: AnyPath) -> tuple[bytes, ...] | None:
    """Return a file's ACLs and security label in a comparable form. Never raises.

    The owner and mode are not included. Returns None if the system does not expose this
    information.
    """
    if not hasattr(os, "getxattr"):
        return None
    return tuple(read_attribute(path, name) for name in _ACCESS_ATTRIBUTES)


def read_acl(path: AnyPath) -> bytes:
    """Return a file's POSIX ACL, or b"" if it has only a mode. Never raises."""
    return read_attribute(path, _ACL)


def set_group_and_acl(path: AnyPath, group: int, acl: bytes) -> bool:
    """Set a file's group and its ACL from :func:`read_acl`. Return False if that is not allowed."""
    try:
        os.chown(path, -1, group)
        if acl:
            return write_attribute(path, _ACL, acl)
        if read_acl(path):
            os.removexattr(path, _ACL)
    except OSError:
        return False
    return True


def is_open_to_others(path: AnyPath, status: os.stat_result, rights: int) -> bool:
    """Return whether other users have any of the permission bits in ``rights``, such as 0o022."""
    return bool(status.st_mode & rights)


def make_private_command(folder: AnyPath, mode: str) -> str:
    """Return the shell command that makes a folder private. ``mode`` is the argument for chmod."""
    return f"chmod {mode} {folder}"


def await_write(descriptor: int, size_bytes: int) -> None:
    """Wait for an append that is in progress to complete, if the file system supports that.

    This can change the file position. Never raises.
    """
    with suppress(OSError):
        os.lseek(descriptor, size_bytes - 1, os.SEEK_HOLE)


def has_other_writer(descriptor: int) -> bool:
    """Return whether another process has the file open for writing, or False if that is unknown."""
    if not IS_LINUX:
        return False
    # Imported lazily, because this check is rare: most files end with a complete line.
    import signal

    try:
        # The kernel grants a read lease only if nobody has the file open for writing. If a process
        # opens the file during the lease, the kernel sends a signal, so choose one that is ignored
        # by default.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError as error:
        return error.errno == errno.EAGAIN and not _is_open_for_writing_by_self(
            os.fstat(descriptor)
        )
    return False


def _is_open_for_writing_by_self(status: os.stat_result) -> bool:
    """Return whether this process has the file open for writing, perhaps because it leaked it."""
    return any(os.path.samestat(own, status) for own in list_written_files())


def list_written_files() -> list[os.stat_result]:
    """Return the status of each regular file that this process has open for writing."""
    try:
        descriptors: Iterable[int] = map(int, os.listdir(_DESCRIPTORS_FOLDER))
    except OSError:
        # The folder is not mounted, or no descriptor is free.
        descriptors = range(_PROBED_DESCRIPTORS)
    statuses = []
    for descriptor in descriptors:
        # The descriptor may have been closed since it was listed.
        with suppress(OSError):
            if fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR):
                statuses.append(os.fstat(descriptor))
    return [status for status in statuses if stat.S_ISREG(status.st_mode)]


def is_pipe_empty(descriptor: int) -> bool:
    """Block until a pipe has data or reaches EOF, and return whether it is empty. Reads nothing."""
    # Imported lazily, because only mrjob programs use this function.
    import select
    import termios

    select.select([descriptor], [], [])
    return not any(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))
