"""Manages worker processes on Windows. ``posix.py`` documents the interface.

Only the parent holds a handle to a worker's job object. However the parent exits, Windows closes
that handle and kills all processes in the job object.
"""

from __future__ import annotations

import ctypes
import msvcrt
import nt
import os
import select
import socket
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from ctypes import wintypes
from typing import TYPE_CHECKING, Any

from map_reduce.system import find_python

if TYPE_CHECKING:
    from pathlib import Path

assert sys.platform == "win32"

READABLE = 1
WRITABLE = 4

OPEN_FILES_MAX = 8192
"""The C runtime's limit on open files."""

_KILL_ON_JOB_CLOSE = 0x2000
_EXTENDED_LIMIT_INFORMATION = 9
_NO_ERROR_DIALOGS = 0x0001 | 0x0002
_BELOW_NORMAL_PRIORITY = 0x4000
_THIS_PROCESS = wintypes.HANDLE(-1)
_KILLED = 1
"""The exit status of a process that was killed by Task Manager or taskkill."""

_APPEND_AND_STAT = 0x0004 | 0x0080 | 0x100000
_SHARE_ALL = 7
_OUTPUT = os.O_BINARY | os.O_TEMPORARY

_FOLDERS_VARIABLE = "MAP_REDUCE_WORKER_DLL_FOLDERS"
_WORKING_FOLDER_VARIABLE = "MAP_REDUCE_WORKER_FOLDER"
_SEARCH_USER_FOLDERS = 0x0400

_ABORTED = "aborted, as native code does when it finds an internal error"
_STATUSES = {
    _KILLED: "exited with status 1, as after os._exit(1), or if another program ends it",
    3: f"exited with status 3, as os._exit(3) does, or {_ABORTED}",
    0xC0000005: "crashed with an access violation, a fault in native code (an extension module, "
    "ctypes)",
    0xC0000017: "crashed because memory ran out",
    0xC000001D: "crashed with an illegal instruction: native code that was built for another "
    "processor",
    0xC0000094: "crashed with a division by zero in native code",
    0xC00000FD: "crashed with a stack overflow",
    0xC0000409: _ABORTED,
}

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_loader = ctypes.WinDLL("ntdll")
_kernel.CreateJobObjectW.restype = _kernel.ReOpenFile.restype = wintypes.HANDLE


class _JobLimits(ctypes.Structure):
    """The Win32 structure JOBOBJECT_EXTENDED_LIMIT_INFORMATION."""

    _fields_ = (
        ("times", ctypes.c_int64 * 2),
        ("flags", wintypes.DWORD),
        ("working_set", ctypes.c_size_t * 2),
        ("processes", wintypes.DWORD),
        ("affinity", ctypes.c_size_t),
        ("classes", wintypes.DWORD * 2),
        ("transfers", ctypes.c_uint64 * 6),
        ("memory", ctypes.c_size_t * 4),
    )


def _check_win32_result(result: int | None) -> int:
    if not result:
        raise ctypes.WinError(ctypes.get_last_error())
    return result


def at_fork(**hooks: Callable[[], object]) -> None:
    """Do nothing, because Windows has no fork."""


def awake_s() -> float:
    ticks = ctypes.c_uint64()
    _kernel.QueryUnbiasedInterruptTime(ctypes.byref(ticks))
    return ticks.value / 1e7


class Lifeline:
    """A Windows job object that kills its processes when its handle is closed."""

    def __init__(self) -> None:
        self._job: Any = wintypes.HANDLE(_check_win32_result(_kernel.CreateJobObjectW(None, None)))
        limits = _JobLimits(flags=_KILL_ON_JOB_CLOSE)
        _check_win32_result(
            _kernel.SetInformationJobObject(
                self._job, _EXTENDED_LIMIT_INFORMATION, ctypes.byref(limits), ctypes.sizeof(limits)
            )
        )

    def add(self, process: int) -> None:
        _check_win32_result(_kernel.AssignProcessToJobObject(self._job, wintypes.HANDLE(process)))

    def kill(self) -> None:
        if self._job is not None:
            _kernel.TerminateJobObject(self._job, _KILLED)

    def close_child_end(self) -> None:
        pass

    def close(self) -> None:
        job = self._job
        self._job = None
        _kernel.CloseHandle(job)


def socket_pair() -> tuple[socket.socket, socket.socket]:
    # Windows emulates socket pairs with TCP, so Nagle's algorithm has to be disabled.
    pair = socket.socketpair()
    for end in pair:
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return pair


def receive_with_descriptors(sock: socket.socket, size: int) -> tuple[bytes, list[int]]:
    return sock.recv(size), []


def create_shared_memory(size: int) -> int:
    raise OSError("Windows cannot pass the descriptor of shared memory to another process")


class ChildProcess:
    """A new Python process that runs in a job object.

    The child receives its socket through standard input, after it has been added to the job object.
    It therefore cannot start processes outside the job object, and it exits if the parent dies
    first.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        connection: socket.socket,
        lifeline: Lifeline,
        output: int,
        environment: Mapping[str, str],
        as_user: Mapping[str, Any],
    ) -> None:
        import subprocess

        # In a virtual environment, sys.executable is only a launcher that starts the real
        # interpreter as another process.
        program = python = find_python()
        if python == sys.executable:
            program = getattr(sys, "_base_executable", python)
        if os.path.normcase(program) != os.path.normcase(python):
            environment = {**environment, "__PYVENV_LAUNCHER__": python}
        environment = {
            **environment,
            _FOLDERS_VARIABLE: ";".join(library_folders()),
            _WORKING_FOLDER_VARIABLE: os.getcwd(),
        }
        window = 0 if _kernel.GetConsoleCP() else subprocess.CREATE_NO_WINDOW
        self._lifeline = lifeline
        self._popen = subprocess.Popen(
            [program, *arguments],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            cwd=os.path.dirname(program) or None,
            env=environment,
            creationflags=subprocess.CREATE_NEW_PROCESS_GROUP | window,
        )
        self.pid = self._popen.pid
        with self._popen.stdin as pipe:
            lifeline.add(self._popen._handle)
            pipe.write(connection.share(self.pid))

    def has_ended(self) -> bool:
        return self._popen.poll() is not None

    def kill(self) -> None:
        self._lifeline.kill()

    def reap(self) -> int:
        return self._popen.wait()


def describe_status(status: int) -> str:
    if status in _STATUSES:
        return _STATUSES[status]
    if status >> 28 == 0xC:
        return f"crashed with Windows status 0x{status:X}"
    return f"exited with status {status}, as os._exit({status}) does"


def was_killed(status: int) -> bool:
    # 0xFFFFFFFF is the exit status after PowerShell's Stop-Process.
    return status in (_KILLED, 0xFFFFFFFF)


def join_parent() -> tuple[socket.socket, int]:
    shared = sys.stdin.buffer.read()
    with open(os.devnull, "rb") as empty:
        os.dup2(empty.fileno(), 0)
    connection = socket.fromshare(shared)
    connection.set_inheritable(False)
    # The list starts with the most recently added folder, so add the folders in reverse.
    for folder in reversed(os.environ.pop(_FOLDERS_VARIABLE, "").split(";")):
        if os.path.isdir(folder):
            os.add_dll_directory(folder)
    return connection, 0


def exit_with_parent(lifeline: int) -> None:
    """Do nothing, because the job object already kills the worker when its parent exits."""


@contextmanager
def in_parents_folder() -> Iterator[None]:
    outside = os.getcwd()
    _change_directory(os.environ[_WORKING_FOLDER_VARIABLE])
    try:
        yield
    finally:
        os.chdir(outside)


def enter_parents_folder() -> None:
    _change_directory(os.environ.pop(_WORKING_FOLDER_VARIABLE))


def _change_directory(folder: str) -> None:
    # The folder may have been deleted. If the job's functions need it, a warning is shown later.
    with suppress(OSError):
        os.chdir(folder)


def kill_own_group() -> None:
    """Kill this process. Its children are killed when the parent closes the job object."""
    _kernel.TerminateProcess(_THIS_PROCESS, _KILLED)


def limit_resources(file_bytes_max: int, open_files_max: int) -> None:
    """Disable crash dialogs, which would block the worker. Windows supports neither file limit."""
    _kernel.SetErrorMode(_NO_ERROR_DIALOGS)


def lower_priority(niceness: int) -> None:
    if niceness:
        _kernel.SetPriorityClass(_THIS_PROCESS, _BELOW_NORMAL_PRIORITY)


def count_children() -> int:
    from map_reduce.system import machine

    return machine.count_children_cached()


def socket_identity(number: int) -> object:
    """Return ``number`` unchanged, because ``os.close`` cannot close a socket on Windows."""
    return number


def create_output(path: Path) -> int:
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | _OUTPUT, 0o600)


def open_output(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT | _OUTPUT, 0o600)


def read_output(file: int, size: int, position: int) -> bytes:
    # Seeking is safe, because the writer has its own file position.
    os.lseek(file, position, os.SEEK_SET)
    return os.read(file, size)


def free_output(file: int, upto: int) -> None:
    """Do nothing. On Windows, the disk space is released when the worker is replaced."""


def open_untrusted(path: Path) -> int:
    return os.open(path, os.O_RDONLY | os.O_BINARY)


def set_append_mode(descriptor: int) -> None:
    handle = wintypes.HANDLE(msvcrt.get_osfhandle(descriptor))
    again = _kernel.ReOpenFile(handle, _APPEND_AND_STAT, _SHARE_ALL, 0)
    _check_win32_result(again != wintypes.HANDLE(-1).value)
    appending = msvcrt.open_osfhandle(again, os.O_APPEND)
    os.dup2(appending, descriptor, inheritable=False)
    os.close(appending)


class _Poller:
    def __init__(self) -> None:
        self._wanted: dict[int, int] = {}

    def register(self, sock: Any, events: int) -> None:
        self._wanted[sock.fileno()] = events

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        reading, writing = (
            [number for number, events in self._wanted.items() if events & kind]
            for kind in (READABLE, WRITABLE)
        )
        timeout_s = None if timeout_ms is None else timeout_ms / 1000
        readable, writable, _ = select.select(reading, writing, [], timeout_s)
        return [
            (number, READABLE * (number in readable) | WRITABLE * (number in writable))
            for number in {*readable, *writable}
        ]


new_poller = _Poller


class Wakeup:
    """Wakes a polling thread through a socket pair, because Windows can only select on sockets."""

    def __init__(self) -> None:
        self._read_end, self._write_end = socket_pair()
        self._read_end.setblocking(False)  # noqa: FBT003
        self._write_end.setblocking(False)  # noqa: FBT003

    def fileno(self) -> int:
        return self._read_end.fileno()

    def wake(self) -> None:
        with suppress(BlockingIOError):
            self._write_end.send(b"!")

    def clear(self) -> None:
        with suppress(BlockingIOError):
            self._read_end.recv(1 << 16)

    def close(self) -> None:
        self._read_end.close()
        self._write_end.close()


def initial_environment() -> dict[str, str]:
    # os.environ is a copy, so nt.environ still has the initial values.
    return {name.upper(): value for name, value in nt.environ.items()}


def apply_time_zone() -> None:
    """Do nothing. On Windows, a worker keeps its initial time zone, just as the script does."""


def library_folders() -> list[str]:
    """Return the folders added with ``os.add_dll_directory``, by querying the Windows loader.

    Python keeps no list of them. Folders named ``*.libs`` are omitted: wheels add these on import,
    which is no reason to replace idle workers.
    """
    path = ctypes.c_wchar_p()
    unused = ctypes.c_void_p()
    # LdrGetDllPath is undocumented, so it may be missing.
    find_path = getattr(_loader, "LdrGetDllPath", None)
    if (
        find_path is None
        or find_path("python.dll", _SEARCH_USER_FOLDERS, ctypes.byref(path), ctypes.byref(unused))
        != 0
    ):
        return []
    folders = (path.value or "").split(";")
    _loader.RtlReleasePath(path)
    return [folder for folder in folders if folder and not folder.endswith(".libs")]


def read_umask() -> int | None:
    return None


def open_files_limits() -> tuple[int, int]:
    return OPEN_FILES_MAX, OPEN_FILES_MAX


def raise_open_files_limit(count: int) -> None:
    """Do nothing, because the limit on Windows is already at its maximum."""
