"""Files on Linux and macOS."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from map_reduce.system import IS_LINUX, IS_MACOS
from map_reduce.system.paths import AnyPath

DELETABLE: Callable[[str, int], int] | None = None
"""The ``opener`` for a file that can be renamed or deleted while it is open."""

CAN_SEE_WRITERS = IS_LINUX
"""Whether :func:`has_other_writer` can know its answer."""

INHERITING_FOLDER_MODE = 0o700
"""The most private mode for a new folder whose files get the access list of the folder above it."""

_ACCESS_ATTRIBUTES = ("system.posix_acl_access", "system.nfs4_acl", "security.selinux")

_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)

_CS_DARWIN_USER_TEMP_DIR, _CS_DARWIN_USER_CACHE_DIR = 65537, 65538
"""Names for ``confstr`` on macOS, which Python knows only by their numbers."""

read_at = os.pread
"""Takes a descriptor, a size and an offset. Threads can call it at the same time. The position does
not change, but on Windows a ``read`` or ``write`` at the same time can see another one."""

write_at = os.pwrite
"""Takes a descriptor, data and an offset, and returns how much was written. See ``read_at``."""


def open_descriptor(path: AnyPath, flags: int) -> int:
    """Open a file as binary and deletable. A new one is private. This is also an ``opener``.

    With ``O_APPEND``, the writes of several processes do not mix, and the descriptor cannot
    truncate the file.
    """
    return os.open(path, flags, 0o600)


def open_unfollowed(path: AnyPath) -> int:
    """Open a file for reading, but follow no link and wait for no pipe."""
    return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)


def lock_file(descriptor: int, *, wait: bool = False) -> None:
    """Lock a file until it is closed. Others can still read and write it.

    Raises:
        BlockingIOError: it is locked, perhaps by this process.
    """
    fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)


@contextmanager
def lock_folder(folder: AnyPath) -> Iterator[None]:
    """Lock a folder if its file system allows that, so that systemd-tmpfiles does not clean it.

    Programs that this process starts do not inherit the lock. Raises nothing.
    """
    with ExitStack() as stack:
        with suppress(OSError):
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            # On NFS, an exclusive lock would need a descriptor that is open for writing.
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield


def sync_data(descriptor: int) -> None:
    """Return when all that was written to a file is on disk."""
    if hasattr(fcntl, "F_FULLFSYNC"):  # macOS: fsync leaves it in the disk's own cache
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
            os.fsync(descriptor)  # SMB and some other file systems offer nothing stronger
    else:
        getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_path(path: AnyPath) -> None:
    """Return when the contents of a file, or the names in a folder, are on disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def replace_file(source: AnyPath, target: AnyPath) -> None:
    """Rename a file or folder in one step. A file with the new name is replaced."""
    os.replace(source, target)


def replace_equal_file(source: AnyPath, target: AnyPath) -> None:
    """Rename a file. If one with the new name is in use, that can stay instead."""
    os.replace(source, target)


def delete_file(path: AnyPath) -> None:
    """Delete a file, if it exists."""
    with suppress(FileNotFoundError):
        os.unlink(path)


discard_file = delete_file
"""Deletes a file without waiting. If it is in use, it can stay until its folder is removed."""


def remove_tree(folder: AnyPath) -> None:
    """Delete a folder with all that it holds, as far as possible. Raises nothing."""
    try:
        os.rmdir(folder)  # most are empty
    except FileNotFoundError:
        pass
    except OSError:
        import shutil  # late: that takes longer than what a small job does with files

        shutil.rmtree(folder, ignore_errors=True)


def changed_at_ns(status: os.stat_result) -> int:
    """Return the time of a file's last change, which no program can set; 0 if there is none."""
    return status.st_ctime_ns


def allocated_bytes(status: os.stat_result) -> int:
    """Return the space that a file takes on its disk."""
    return status.st_blocks * 512


def disk_bytes(folder: AnyPath) -> tuple[int, int]:
    """Return the size of a folder's disk, and the space that is free for this user."""
    status = os.statvfs(folder)
    return status.f_blocks * status.f_frsize, status.f_bavail * status.f_frsize


def lasting_temporary_folder(folder: str) -> str:
    """Return the folder to use instead of this one for files that can lie unused for days.

    macOS deletes files from the user's temporary folder after three days without access, but not
    from the cache folder beside it. Any other folder is returned as it is. Raises nothing.
    """
    if IS_MACOS:
        with suppress(OSError):  # the user has no such folders
            temporary = os.confstr(_CS_DARWIN_USER_TEMP_DIR)
            if temporary and os.path.samefile(folder, temporary):
                cache = os.confstr(_CS_DARWIN_USER_CACHE_DIR)
                if cache and os.access(cache, os.W_OK | os.X_OK):
                    return os.path.normpath(cache)
    return folder


def open_files_max() -> int | None:
    """Return how many files and sockets this process can have open; None if there is no limit."""
    import resource  # late: the first imports of a script delay its workers

    count, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if count == resource.RLIM_INFINITY else count


def read_attribute(path: AnyPath, name: str) -> bytes:
    """Return an extended attribute of a file; b"" if it has none. Raises nothing."""
    try:
        return os.getxattr(path, name)
    except (AttributeError, OSError):
        return b""


def write_attribute(path: AnyPath, name: str, value: bytes) -> bool:
    """Set an extended attribute. Returns False if the system or the disk has none."""
    try:
        os.setxattr(path, name, value)
    except (AttributeError, OSError):
        return False
    return True


def user_id() -> int:
    """Return the ``st_uid`` of the files that this process makes."""
    return os.geteuid()


def copy_owner(status: os.stat_result, descriptor: int) -> None:
    """Give an open file the owner and the group of another one."""
    os.fchown(descriptor, status.st_uid, status.st_gid)


def read_access_list(path: AnyPath) -> tuple[bytes, ...] | None:
    """Return what controls access to a file besides its owner and mode, in a form that can be
    compared; None if this system does not tell. Raises nothing."""
    if not hasattr(os, "getxattr"):
        return None
    return tuple(read_attribute(path, name) for name in _ACCESS_ATTRIBUTES)


def is_open_to_others(path: AnyPath, status: os.stat_result, rights: int) -> bool:
    """Whether other users have one of these rights, which are bits of a mode, such as 0o022."""
    return bool(status.st_mode & rights)


def advise_closing(folder: AnyPath, mode: str) -> str:
    """Return the command that closes a folder to other users. ``mode`` is that for chmod."""
    return f"chmod {mode} {folder}"


def await_write(descriptor: int, size_bytes: int) -> None:
    """Wait for a write at the end of a file that is under way, if the file system can do that. The
    position can change. Raises nothing."""
    with suppress(OSError):
        os.lseek(descriptor, size_bytes - 1, os.SEEK_HOLE)


def has_other_writer(descriptor: int) -> bool:
    """Whether another process has opened the file for writing. False if that cannot be known."""
    if not IS_LINUX:
        return False
    import signal  # late: most files end with a complete line

    try:
        # The system grants this lease only if nobody can write. If somebody opens the file just
        # now, it sends the signal, which is ignored by default.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError as error:
        return error.errno == errno.EAGAIN and not _has_own_writer(os.fstat(descriptor))
    return False


def _has_own_writer(status: os.stat_result) -> bool:
    """Whether this process itself has opened the file for writing, and perhaps forgotten it."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # it was closed since
            can_write = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR)
            if can_write and os.path.samestat(os.fstat(descriptor), status):
                return True
    return False


def is_pipe_empty(descriptor: int) -> bool:
    """Wait for the first byte of a pipe or for its end, and read nothing."""
    import select  # both late: only programs for mrjob ask
    import termios

    select.select([descriptor], [], [])
    return not any(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))
