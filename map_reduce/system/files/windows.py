"""File operations on Windows. ``posix.py`` documents the interface."""

# ruff: noqa: E402  the assertion makes type checkers skip this module on other platforms

from __future__ import annotations

import sys

assert sys.platform == "win32"

import _winapi
import ctypes
import errno
import msvcrt
import os
import shutil
import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from ctypes import wintypes

from map_reduce.system.files.access_lists import grants_to_everyone
from map_reduce.system.paths import AnyPath, to_extended_folder_path, to_extended_path

_DESCRIPTOR_GAP_MAX = 64

CAN_SEE_WRITERS = False

INHERITING_FOLDER_MODE = 0o777
"""A mode with which new folders inherit their ACL. Python sets its own ACL only for 0o700."""

HELD_S_MAX = 3.0
"""Maximum time to wait for another program, such as a virus scanner, to close a file."""

TREE_HELD_S_MAX = 1.0
"""Maximum time to retry removing a folder with open files. A later run removes what remains."""

_ACCESS_DENIED = 5
_SHARING_VIOLATION = 32
_LOCK_VIOLATION = 33
_MAPPED_FILE = 1224
_IN_USE = (_ACCESS_DENIED, _SHARING_VIOLATION, _LOCK_VIOLATION, _MAPPED_FILE)

_READ = 0x80000000
_WRITE = 0x40000000
_APPEND = 0x120114
_SHARE_ALL = 7
_CREATE_NEW, _CREATE_ALWAYS, _OPEN_EXISTING, _OPEN_ALWAYS, _TRUNCATE_EXISTING = range(1, 6)
_OPEN_FOLDER = 0x02000000
_OPEN_LINK = 0x00200000
_LOCK_FAIL_IMMEDIATELY = 1
_LOCK_EXCLUSIVE = 2
_ACCESS_LIST = 4

_LOCKED_OFFSET = 1 << 62
"""Offset of the byte to lock. Locked bytes are unreadable, so it is far beyond any file's end."""

_CLUSTER_BYTES = 4096
"""The default cluster size of NTFS."""

_POSITION_LOCKS = [threading.Lock() for _ in range(64)]


class _Overlapped(ctypes.Structure):
    _fields_ = (
        ("internal", ctypes.c_void_p * 2),
        ("offset", ctypes.c_uint64),
        ("event", wintypes.HANDLE),
    )


_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel.CreateFileW.restype = wintypes.HANDLE
_kernel.CreateFileW.argtypes = (
    *(wintypes.LPCWSTR, wintypes.DWORD, wintypes.DWORD, wintypes.LPVOID),
    *(wintypes.DWORD, wintypes.DWORD, wintypes.HANDLE),
)
_kernel.LockFileEx.argtypes = (wintypes.HANDLE, *[wintypes.DWORD] * 4, wintypes.LPVOID)


def _last_error(path: AnyPath | None = None) -> OSError:
    code = ctypes.get_last_error()
    return OSError(0, ctypes.FormatError(code).rstrip("."), path and os.fspath(path), code)


def open_descriptor(path: AnyPath, flags: int, attributes: int = 0) -> int:
    if flags & os.O_RDWR:
        access = _READ | _WRITE
    elif flags & os.O_WRONLY:
        access = _WRITE
    else:
        access = _READ
    if flags & os.O_APPEND:
        # With append access but no general write access, every write goes to the end of the file.
        access = _READ | _APPEND
    if flags & os.O_CREAT:
        existing = _CREATE_ALWAYS if flags & os.O_TRUNC else _OPEN_ALWAYS
        creation = _CREATE_NEW if flags & os.O_EXCL else existing
    else:
        creation = _TRUNCATE_EXISTING if flags & os.O_TRUNC else _OPEN_EXISTING
    if "\0" in (name := to_extended_path(path)):
        raise ValueError("embedded null character")
    handle = _kernel.CreateFileW(name, access, _SHARE_ALL, None, creation, attributes, None)
    if handle == wintypes.HANDLE(-1).value:
        raise _last_error(path)
    try:
        return msvcrt.open_osfhandle(handle, flags & os.O_APPEND | os.O_NOINHERIT)
    except OSError:
        _winapi.CloseHandle(handle)
        raise


DELETABLE: Callable[[str, int], int] | None = open_descriptor


def open_no_follow(path: AnyPath) -> int:
    return open_descriptor(path, os.O_RDONLY, _OPEN_LINK)


@contextmanager
def _seek_temporarily(descriptor: int, offset: int) -> Iterator[None]:
    """Seek to ``offset`` under a lock, and restore the file position afterwards.

    Windows moves the position even for reads that specify an offset.
    """
    with _POSITION_LOCKS[descriptor % len(_POSITION_LOCKS)]:
        position = os.lseek(descriptor, 0, os.SEEK_CUR)
        os.lseek(descriptor, offset, os.SEEK_SET)
        try:
            yield
        finally:
            os.lseek(descriptor, position, os.SEEK_SET)


def read_at(descriptor: int, size_bytes: int, offset: int) -> bytes:
    with _seek_temporarily(descriptor, offset):
        return os.read(descriptor, size_bytes)


def write_at(descriptor: int, data: bytes | memoryview, offset: int) -> int:
    with _seek_temporarily(descriptor, offset):
        return os.write(descriptor, data)


def lock_file(descriptor: int, *, wait: bool = False) -> None:
    flags = _LOCK_EXCLUSIVE if wait else _LOCK_EXCLUSIVE | _LOCK_FAIL_IMMEDIATELY
    overlapped = ctypes.byref(_Overlapped(offset=_LOCKED_OFFSET))
    if not _kernel.LockFileEx(msvcrt.get_osfhandle(descriptor), flags, 0, 1, 0, overlapped):
        if (error := _last_error()).winerror == _LOCK_VIOLATION:
            raise BlockingIOError(errno.EAGAIN, "the file is locked")
        raise error


def lock_folder(folder: AnyPath) -> AbstractContextManager[None]:
    """Do nothing, because Windows cannot lock folders."""
    return nullcontext()


def sync_data(descriptor: int) -> None:
    os.fsync(descriptor)


def sync_path(path: AnyPath) -> None:
    try:
        # Flushing requires write access.
        descriptor = open_descriptor(path, os.O_WRONLY, _OPEN_FOLDER)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError:
        # Ignore errors for folders, because only some file systems can flush them.
        if not os.path.isdir(to_extended_path(path)):
            raise


def _backoff(seconds: float) -> Iterator[None]:
    """Yield immediately, and then with exponential backoff until ``seconds`` have passed."""
    end_s = time.monotonic() + seconds
    pause_s = 0.001
    yield
    while time.monotonic() < end_s:
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 0.1)
        yield


def _retry_while_in_use(operation: Callable[..., None], *paths: AnyPath) -> None:
    """Run a file operation, and retry it for up to ``HELD_S_MAX`` while a file is in use."""
    for _ in _backoff(HELD_S_MAX):
        try:
            return operation(*map(to_extended_path, paths))
        except OSError as error:
            if error.winerror not in _IN_USE:
                raise
            code = error.winerror
    name = os.path.basename(paths[-1])
    reason = f"{name} is open in another program, or is read-only; close it there"
    raise OSError(0, reason, os.fspath(paths[-1]), code)


def replace_file(source: AnyPath, target: AnyPath) -> None:
    _retry_while_in_use(os.replace, source, target)


def replace_equal_file(source: AnyPath, target: AnyPath) -> None:
    def replace_or_keep(new: str, old: str) -> None:
        try:
            os.replace(new, old)
        except OSError as error:
            if error.winerror not in _IN_USE or not os.path.isfile(old):
                raise
            discard_file(new)

    _retry_while_in_use(replace_or_keep, source, target)


def delete_file(path: AnyPath) -> None:
    with suppress(FileNotFoundError):
        _retry_while_in_use(os.unlink, path)


def discard_file(path: AnyPath) -> None:
    with suppress(FileNotFoundError, PermissionError):
        os.unlink(to_extended_path(path))


def remove_tree(folder: AnyPath) -> None:
    def delete_read_only(operation: object, path: str, error: object) -> None:
        with suppress(OSError):
            if not os.lstat(path).st_mode & stat.S_IWRITE:
                os.chmod(path, stat.S_IWRITE)

    root = to_extended_folder_path(folder)
    for _ in _backoff(TREE_HELD_S_MAX):
        shutil.rmtree(root, onerror=delete_read_only)
        if not os.path.lexists(root):
            return


def changed_at_ns(status: os.stat_result) -> int:
    # On Windows, st_ctime is the creation time. NTFS also has a change time, but programs can set
    # it, and it is reliable only after the writer has closed the file.
    return 0


def allocated_bytes(status: os.stat_result) -> int:
    return max(1, -(-status.st_size // _CLUSTER_BYTES)) * _CLUSTER_BYTES


def disk_bytes(folder: AnyPath) -> tuple[int, int]:
    usage = shutil.disk_usage(to_extended_path(folder))
    return usage.total, usage.free


def durable_temporary_folder(folder: str) -> str:
    return folder


def open_files_max() -> int | None:
    return None


def read_attribute(path: AnyPath, name: str) -> bytes:
    return b""


def write_attribute(path: AnyPath, name: str, value: bytes) -> bool:
    return False


def user_id() -> int:
    return 0


def copy_owner(status: os.stat_result, descriptor: int) -> None:
    """Do nothing, because a new file already inherits its folder's ACL."""


def read_access_list(path: AnyPath) -> tuple[bytes, ...] | None:
    return None


def read_acl(path: AnyPath) -> bytes:
    return b""


def set_group_and_acl(path: AnyPath, group: int, acl: bytes) -> bool:
    return False


def is_open_to_others(path: AnyPath, status: os.stat_result, rights: int) -> bool:
    security = ctypes.WinDLL("advapi32", use_last_error=True)
    name = to_extended_path(path)
    size = wintypes.DWORD()
    text = wintypes.LPWSTR()
    security.GetFileSecurityW(name, _ACCESS_LIST, None, 0, ctypes.byref(size))
    found = ctypes.create_string_buffer(size.value)
    if not (
        security.GetFileSecurityW(name, _ACCESS_LIST, found, size, ctypes.byref(size))
        and security.ConvertSecurityDescriptorToStringSecurityDescriptorW(
            found, 1, _ACCESS_LIST, ctypes.byref(text), None
        )
    ):
        # The file system has no ACLs, or this user is not allowed to read them.
        return True
    try:
        return grants_to_everyone(text.value or "", reading=bool(rights & 0o044))
    finally:
        _kernel.LocalFree(text)


def make_private_command(folder: AnyPath, mode: str) -> str:
    user = os.environ.get("USERNAME", "%USERNAME%")
    return f'icacls "{folder}" /inheritance:r /grant:r "{user}:(OI)(CI)F"'


def await_write(descriptor: int, size_bytes: int) -> None:
    """Do nothing, because Windows cannot wait for another process's write."""


def has_other_writer(descriptor: int) -> bool:
    # Opening the file without write sharing would reveal a writer, but it would break a logger that
    # opened the file at the same moment.
    return False


def list_written_files() -> list[os.stat_result]:
    """Return the status of each open regular file, because Windows does not reveal the modes."""
    statuses = []
    descriptor = 0
    # Descriptors cannot be listed, but a new one always gets the lowest free number.
    end = _DESCRIPTOR_GAP_MAX
    while descriptor < end:
        with suppress(OSError):
            statuses.append(os.fstat(descriptor))
            end = descriptor + _DESCRIPTOR_GAP_MAX
        descriptor += 1
    return [status for status in statuses if stat.S_ISREG(status.st_mode)]


def is_pipe_empty(descriptor: int) -> bool:
    try:
        while not _winapi.PeekNamedPipe(msvcrt.get_osfhandle(descriptor))[0]:
            time.sleep(0.01)
    except BrokenPipeError:
        return True
    return False
