"""Worker processes on Linux and macOS. The documentation here holds for Windows too."""

from __future__ import annotations

import fcntl
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

from map_reduce.system import IS_LINUX, find_python

if TYPE_CHECKING:
    from pathlib import Path
    from subprocess import Popen

READABLE = select.POLLIN
WRITABLE = select.POLLOUT

OPEN_FILES_MAX = 8192
"""A node raises its limit at most to this. macOS can refuse more than 10240."""

_PUNCH_HOLE_KEEP_SIZE = 0x02 | 0x01  # of Linux's fallocate
_YEAR_S = (365 * 24 + 6) * 3600

_SIGNALS: dict[int, str] = {
    signal.SIGKILL: "killed by SIGKILL, as the kernel does when memory runs out",
    signal.SIGSEGV: "crashed with SIGSEGV, a fault in native code (an extension module, ctypes)",
    signal.SIGBUS: "crashed with SIGBUS, a fault in native code, or a mapped file that shrank",
    signal.SIGABRT: "aborted with SIGABRT, as native code does when it finds an internal error",
    signal.SIGFPE: "crashed with SIGFPE, an arithmetic fault in native code",
    signal.SIGILL: "crashed with SIGILL: native code that was built for another processor",
}

at_fork = os.register_at_fork
read_output = os.pread


def awake_s() -> float:
    """Return the seconds of a clock that all processes share, and that stops while the machine
    sleeps."""
    return time.monotonic()


class Lifeline:
    """A pipe to which nothing is written. Its reader notices when this process has ended."""

    def __init__(self) -> None:
        self.child_end, self._own_end = os.pipe()

    def close_child_end(self) -> None:
        os.close(self.child_end)

    def close(self) -> None:
        os.close(self._own_end)


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets that pass small messages on at once."""
    return socket.socketpair()


def start_in_session(
    arguments: Sequence[str],
    descriptors: Sequence[int],
    output: int,
    environment: Mapping[str, str],
    as_user: Mapping[str, Any],
) -> Popen[bytes]:
    """Start Python in its own session. The numbers of the descriptors follow the arguments."""
    import subprocess  # late: a client of a cluster starts no interpreter

    return subprocess.Popen(
        [find_python(), *arguments, *map(str, descriptors)],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        pass_fds=descriptors,
        env=environment,
        start_new_session=True,
        **as_user,
    )


class ChildProcess:
    """A new interpreter that leads a group, gets no Ctrl-C, and has to call :func:`join_parent`.

    Args:
        arguments: those of Python.
        output: the file for both of its streams.
        as_user: the arguments of ``Popen`` that set the user.

    Raises:
        OSError: it cannot be started.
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
        descriptors = connection.fileno(), lifeline.child_end
        self._popen = start_in_session(arguments, descriptors, output, environment, as_user)
        self.pid = self._popen.pid

    def has_ended(self) -> bool:
        """Whether it has ended. If possible it is not reaped, so that its number stays its own."""
        if self._popen.returncode is not None or not hasattr(os, "waitid"):  # macOS before 3.13
            return self._popen.poll() is not None
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG) is not None

    def kill(self) -> None:
        """Kill its group."""
        self.signal(signal.SIGKILL)

    def signal(self, number: int) -> None:
        if self._popen.returncode is None:
            signal_group(self.pid, number)

    def reap(self) -> int:
        """Wait for its end, and return its exit status."""
        return self._popen.wait()


def signal_group(leader: int, number: int = signal.SIGKILL) -> None:
    """Signal the group of a process that has not been reaped."""
    with suppress(ProcessLookupError, PermissionError):  # only zombies are left
        os.killpg(leader, number)


def describe_status(status: int) -> str:
    """Describe how a process has ended, from a status as in ``Popen.returncode``."""
    if status >= 0:
        return f"exited with status {status}, as os._exit({status}) does"
    try:
        return _SIGNALS.get(-status) or f"killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"killed by signal {-status}"


def was_killed(status: int) -> bool:
    """Whether another party may have ended the process, through no fault of its code."""
    return status == -signal.SIGKILL


def join_parent() -> tuple[socket.socket, int]:
    """In a :class:`ChildProcess`: return the connection, and the argument of :func:`die_with`."""
    lifeline = int(sys.argv.pop())
    connection = int(sys.argv.pop())
    os.set_inheritable(connection, False)
    return socket.socket(fileno=connection), lifeline


def die_with(lifeline: int) -> None:
    """Have this group killed when the parent is gone, even if Python cannot run at that time."""
    os.set_inheritable(lifeline, False)
    if signal_on_close(lifeline, signal.SIGKILL, -os.getpgrp()):
        return
    # A shell waits in the group. It runs in the background, so that it is no child of this process.
    command = ["sh", "-c", "exec 3<&0; (read line <&3; kill -s KILL 0) &"]
    as_input = [(os.POSIX_SPAWN_DUP2, lifeline, 0)]
    os.waitpid(os.posix_spawn("/bin/sh", command, {}, file_actions=as_input), 0)


def signal_on_close(descriptor: int, number: int, owner: int) -> bool:
    """Make the kernel send a signal when the other end of a pipe or socket sends data or is
    closed, as happens when its process ends. Returns False if it cannot: only Linux can.

    Args:
        owner: a process, or minus a process group. The kernel never confuses it with a later one of
            the same number.
    """
    if not hasattr(fcntl, "F_SETSIG"):
        return False
    fcntl.fcntl(descriptor, fcntl.F_SETOWN, owner)
    fcntl.fcntl(descriptor, fcntl.F_SETSIG, number)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_ASYNC)
    return True


def in_parents_folder() -> AbstractContextManager[None]:
    """Return a context in which a worker without a job is in its parent's working folder.

    Windows cannot delete a folder in which a process waits, so there a worker starts outside it.
    """
    return nullcontext()


def enter_parents_folder() -> None:
    """Enter the parent's working folder for good, as a worker does when it gets its job."""


def kill_own_group() -> None:
    """Kill this process and all others in its group."""
    os.killpg(os.getpgrp(), signal.SIGKILL)


def limit_resources(file_bytes_max: int, open_files_max: int) -> None:
    """Limit this process for good, and let it crash without a dump. Lower limits of the system
    stay. ``open_files_max`` 0: as it is."""
    import resource  # late: the first imports of a script delay its workers

    bounds = [(resource.RLIMIT_CORE, 0), (resource.RLIMIT_FSIZE, file_bytes_max)]
    if open_files_max:
        bounds.append((resource.RLIMIT_NOFILE, open_files_max))
    for kind, most in bounds:
        _, hard = resource.getrlimit(kind)
        bound = most if hard == resource.RLIM_INFINITY else min(most, hard)
        resource.setrlimit(kind, (bound, bound))


def lower_priority(niceness: int) -> None:
    """Let other processes go first, unless this is 0."""
    os.nice(niceness)


def count_children() -> int:
    """Count the child processes, including ended ones for which nobody has waited."""
    if hasattr(os, "waitid"):
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT | os.WNOHANG)
        except ChildProcessError:  # none, as in most cases
            return 0
    if not IS_LINUX:
        from map_reduce.system import machine

        return machine.count_children_at_times()
    from pathlib import Path

    lists = Path("/proc/self/task").glob("*/children")  # the children that each thread has started
    return sum(len(children.read_text().split()) for children in lists)


def socket_identity(number: int) -> object:
    """Return a value that changes if user code closes or replaces the socket with this number."""
    try:
        status = os.fstat(number)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def create_output(path: Path) -> int:
    """Create a file for a worker's output, and return a descriptor for :func:`read_output`."""
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)


def open_output(path: Path) -> int:
    """Open such a file for writing, once. It is gone when all its descriptors are closed."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    path.unlink()
    return descriptor


def free_output(file: int, upto: int) -> None:
    """Free the disk space of the file's beginning, if the system can. Its length and all positions
    stay the same."""
    with suppress(ImportError, AttributeError, OSError):
        import ctypes  # late: worker processes do not need it, and Python can be built without it

        fallocate = ctypes.CDLL(None).fallocate
        fallocate(file, _PUNCH_HOLE_KEEP_SIZE, ctypes.c_int64(0), ctypes.c_int64(upto))


def open_untrusted(path: Path) -> int:
    """Open a worker's file for reading, without following a link or waiting for a pipe."""
    return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)


def make_appending(descriptor: int) -> None:
    """Make all further writes go to the end of the file, whatever other processes write."""
    fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_APPEND)


def new_poller() -> select.poll:
    """Return an object with ``register`` and ``poll``, for sockets and a :class:`Wakeup`."""
    return select.poll()


class Wakeup:
    """Wakes a thread from its poll. :meth:`wake` never waits."""

    def __init__(self) -> None:
        self._read_end, self._write_end = os.pipe()
        os.set_blocking(self._read_end, False)
        os.set_blocking(self._write_end, False)

    def fileno(self) -> int:
        return self._read_end

    def wake(self) -> None:
        with suppress(BlockingIOError):  # full: the thread will wake anyway
            os.write(self._write_end, b"!")

    def clear(self) -> None:
        with suppress(BlockingIOError):
            os.read(self._read_end, 1 << 16)

    def close(self) -> None:
        os.close(self._read_end)
        os.close(self._write_end)


def initial_environment() -> dict[str, str]:
    """Return the environment at the start of this process; if it is unknown, the present one."""
    try:
        with open("/proc/self/environ", "rb") as file:
            entries = os.fsdecode(file.read()).split("\0")
    except OSError:
        from map_reduce.system import machine

        psutil = machine.load_psutil()
        return dict(psutil.Process().environ() if psutil else os.environ)
    pairs = (entry.partition("=") for entry in entries if entry)
    return {name: value for name, _, value in pairs}


def apply_time_zone() -> None:
    """Follow the variable TZ from now on."""
    if hasattr(time, "tzset"):
        time.tzset()
        return
    # A cross-compiled Python, such as conda's for arm64, lacks the function. POSIX demands that
    # mktime reads TZ too. The module's constants then get the values that tzset would give them.
    time.mktime(time.localtime())
    january_s = time.time() // _YEAR_S * _YEAR_S
    seasons = time.localtime(january_s), time.localtime(january_s + _YEAR_S // 2)
    winter, summer = sorted(seasons, key=lambda season: season.tm_gmtoff)
    vars(time).update(
        timezone=-winter.tm_gmtoff,
        altzone=-summer.tm_gmtoff,
        daylight=int(winter.tm_gmtoff != summer.tm_gmtoff),
        tzname=(winter.tm_zone, summer.tm_zone),
    )


def library_folders() -> list[str]:
    """Return the folders of ``os.add_dll_directory``, which a :class:`ChildProcess` inherits."""
    return []


def read_umask() -> int | None:
    """Return the umask, if it is known. os.umask would have to change it for all threads."""
    with suppress(OSError, ValueError):
        status = os.open("/proc/self/status", os.O_RDONLY)
        try:
            return int(os.read(status, 4096).partition(b"\nUmask:")[2].partition(b"\n")[0], 8)
        finally:
            os.close(status)
    path = os.path.join(os.environ.get("TMPDIR") or "/tmp", f".map-reduce-{os.urandom(8).hex()}")
    with suppress(OSError):
        probe = os.open(path, os.O_RDONLY | os.O_CREAT | os.O_EXCL, 0o777)
        try:
            os.unlink(path)
            return ~os.fstat(probe).st_mode & 0o777
        finally:
            os.close(probe)
    return None


def open_files_limits() -> tuple[int, int]:
    """Return how many files this process can have open, and to how many it can raise that."""
    import resource  # late: the first imports of a script delay its workers

    soft, hard = (
        sys.maxsize if limit == resource.RLIM_INFINITY else limit
        for limit in resource.getrlimit(resource.RLIMIT_NOFILE)
    )
    return soft, hard


def raise_open_files_limit(count: int) -> None:
    """Let this process have ``count`` files open, or as many as the system permits."""
    import resource  # late: the first imports of a script delay its workers

    soft, hard = open_files_limits()
    if soft < (wanted := min(count, hard)):
        kind = resource.RLIMIT_NOFILE
        with suppress(OSError, ValueError):  # it then works with the present limit
            resource.setrlimit(kind, (wanted, resource.getrlimit(kind)[1]))
