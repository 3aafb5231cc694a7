"""Manages worker processes on Linux and macOS. The docstrings also apply to ``windows.py``."""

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
"""Highest value to which a node raises its open-files limit. macOS can reject values over 10240."""

_PUNCH_HOLE_KEEP_SIZE = 0x02 | 0x01  # flags for fallocate(2) on Linux
_CONTROL_BYTES = 64  # enough for a dozen descriptors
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
    """Return the time on a system-wide monotonic clock that pauses during system suspend."""
    return time.monotonic()


class Lifeline:
    """A pipe that is never written to. A child sees EOF on it when this process exits."""

    def __init__(self) -> None:
        self.child_end, self._own_end = os.pipe()

    def close_child_end(self) -> None:
        os.close(self.child_end)

    def close(self) -> None:
        os.close(self._own_end)


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return a pair of connected sockets that deliver small messages without delay."""
    return socket.socketpair()


def receive_with_descriptors(sock: socket.socket, size: int) -> tuple[bytes, list[int]]:
    """Like ``recv``, but also return the descriptors that were sent with ``socket.send_fds``."""
    # socket.recv_fds would import a module, which the user's files can shadow.
    data, controls, _, _ = sock.recvmsg(size, _CONTROL_BYTES)
    descriptors = [one for _, _, packed in controls for one in memoryview(packed).cast("i")]
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    return data, descriptors


def create_shared_memory(size: int) -> int:
    """Return the descriptor of an anonymous file for ``mmap``, which no other process can open."""
    if hasattr(os, "memfd_create"):
        # Unlike a file in /dev/shm, this is not limited to 64 MiB in a container.
        descriptor = os.memfd_create("map-reduce")
    else:
        import tempfile

        with tempfile.TemporaryFile() as file:
            descriptor = os.dup(file.fileno())
    os.ftruncate(descriptor, size)
    return descriptor


def start_in_session(
    arguments: Sequence[str],
    descriptors: Sequence[int],
    output: int,
    environment: Mapping[str, str],
    as_user: Mapping[str, Any],
) -> Popen[bytes]:
    """Start Python in a new session, passing ``descriptors`` as the last command-line arguments."""
    # Imported lazily, because a cluster's clients never start an interpreter.
    import subprocess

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
    """A new Python process that leads its own process group and does not receive Ctrl-C.

    The child must call :func:`join_parent`.

    Args:
        arguments: the command-line arguments for Python.
        output: the file descriptor for the child's stdout and stderr.
        as_user: the ``Popen`` keyword arguments that select the user.

    Raises:
        OSError: the process cannot be started.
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
        """Return whether the child has exited. Avoids reaping it, so its pid stays reserved."""
        # On macOS, os.waitid requires Python 3.13.
        if self._popen.returncode is not None or not hasattr(os, "waitid"):
            return self._popen.poll() is not None
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG) is not None

    def kill(self) -> None:
        """Kill the child's entire process group."""
        self.signal(signal.SIGKILL)

    def signal(self, number: int) -> None:
        if self._popen.returncode is None:
            signal_group(self.pid, number)

    def reap(self) -> int:
        """Wait for the child to exit, and return its exit status."""
        return self._popen.wait()


def signal_group(leader: int, number: int = signal.SIGKILL) -> None:
    """Send a signal to a process group. Its leader must not have been reaped yet."""
    # These errors occur if only zombies remain in the group.
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, number)


def describe_status(status: int) -> str:
    """Describe how a process exited, given a status as in ``Popen.returncode``."""
    if status >= 0:
        return f"exited with status {status}, as os._exit({status}) does"
    try:
        return _SIGNALS.get(-status) or f"killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"killed by signal {-status}"


def was_killed(status: int) -> bool:
    """Return whether an exit status suggests an external kill rather than a crash."""
    return status == -signal.SIGKILL


def join_parent() -> tuple[socket.socket, int]:
    """Return the socket to the parent process and the lifeline descriptor.

    Call this in a :class:`ChildProcess`, and pass the lifeline to ``exit_with_parent``.
    """
    lifeline = int(sys.argv.pop())
    connection = int(sys.argv.pop())
    os.set_inheritable(connection, False)
    return socket.socket(fileno=connection), lifeline


def exit_with_parent(lifeline: int) -> None:
    """Ensure that this process group is killed when the parent exits, even if Python is stuck."""
    os.set_inheritable(lifeline, False)
    if signal_on_close(lifeline, signal.SIGKILL, -os.getpgrp()):
        return
    # Fall back to a shell that waits on the lifeline and then kills the group. It runs in the
    # background, so that it is not a child of this process.
    command = ["sh", "-c", "exec 3<&0; (read line <&3; kill -s KILL 0) &"]
    as_input = [(os.POSIX_SPAWN_DUP2, lifeline, 0)]
    os.waitpid(os.posix_spawn("/bin/sh", command, {}, file_actions=as_input), 0)


def signal_on_close(descriptor: int, number: int, owner: int) -> bool:
    """Make the kernel send a signal when the peer of a pipe or socket writes to it or closes it.

    The peer's exit also closes its end. Returns False on systems other than Linux, which do not
    support this.

    Args:
        owner: the pid to signal, or a negated process group id. The kernel never confuses the owner
            with a later process that reuses the id.
    """
    if not hasattr(fcntl, "F_SETSIG"):
        return False
    fcntl.fcntl(descriptor, fcntl.F_SETOWN, owner)
    fcntl.fcntl(descriptor, fcntl.F_SETSIG, number)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_ASYNC)
    return True


def in_parents_folder() -> AbstractContextManager[None]:
    """Return a context manager that temporarily switches to the parent's working folder.

    A worker uses it before it is assigned to a job. Windows cannot delete the working folder of a
    live process, so workers there start elsewhere.
    """
    return nullcontext()


def enter_parents_folder() -> None:
    """Switch permanently to the parent's working folder. A worker does this when it gets a job."""


def kill_own_group() -> None:
    """Kill this process's entire process group, including itself."""
    os.killpg(os.getpgrp(), signal.SIGKILL)


def limit_resources(file_bytes_max: int, open_files_max: int) -> None:
    """Set this process's hard limits on file size and open files, and disable core dumps.

    Existing limits that are lower remain in effect. If ``open_files_max`` is 0, that limit is
    unchanged.
    """
    # Imported lazily, because early imports delay the start of a script's workers.
    import resource

    bounds = [(resource.RLIMIT_CORE, 0), (resource.RLIMIT_FSIZE, file_bytes_max)]
    if open_files_max:
        bounds.append((resource.RLIMIT_NOFILE, open_files_max))
    for kind, requested in bounds:
        _, hard = resource.getrlimit(kind)
        bound = requested if hard == resource.RLIM_INFINITY else min(requested, hard)
        resource.setrlimit(kind, (bound, bound))


def lower_priority(niceness: int) -> None:
    """Lower this process's scheduling priority by ``niceness``. 0 leaves it unchanged."""
    os.nice(niceness)


def count_children() -> int:
    """Count this process's children, including zombies."""
    if hasattr(os, "waitid"):
        try:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT | os.WNOHANG)
        except ChildProcessError:
            # Fast path for the common case of no children.
            return 0
    if not IS_LINUX:
        from map_reduce.system import machine

        return machine.count_children_cached()
    from pathlib import Path

    # Linux lists the children of each thread separately.
    lists = Path("/proc/self/task").glob("*/children")
    return sum(len(children.read_text().split()) for children in lists)


def socket_identity(number: int) -> object:
    """Return a value that changes if user code closes or replaces a socket's descriptor."""
    try:
        status = os.fstat(number)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def create_output(path: Path) -> int:
    """Create a file for a worker's output, and return a descriptor for :func:`read_output`."""
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)


def open_output(path: Path) -> int:
    """Open a file from :func:`create_output` for writing. This can be done only once.

    The file is deleted when its last descriptor is closed.
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    path.unlink()
    return descriptor


def free_output(file: int, upto: int) -> None:
    """Release the disk space of a file's first ``upto`` bytes, if the system supports it.

    The file's size and offsets do not change.
    """
    with suppress(ImportError, AttributeError, OSError):
        # Imported lazily, because workers do not need ctypes and Python can be built without it.
        import ctypes

        fallocate = ctypes.CDLL(None).fallocate
        fallocate(file, _PUNCH_HOLE_KEEP_SIZE, ctypes.c_int64(0), ctypes.c_int64(upto))


def open_untrusted(path: Path) -> int:
    """Open a worker's file for reading, without following symlinks or blocking on a FIFO."""
    return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)


def set_append_mode(descriptor: int) -> None:
    """Switch a descriptor to append mode, so that writes never overwrite other processes' data."""
    fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_APPEND)


def new_poller() -> select.poll:
    """Return an object with ``register`` and ``poll``, for sockets and a :class:`Wakeup`."""
    return select.poll()


class Wakeup:
    """Wakes a thread that is blocked in ``poll``. :meth:`wake` never blocks."""

    def __init__(self) -> None:
        self._read_end, self._write_end = os.pipe()
        os.set_blocking(self._read_end, False)
        os.set_blocking(self._write_end, False)

    def fileno(self) -> int:
        return self._read_end

    def wake(self) -> None:
        # If the pipe is full, a wake-up is already pending.
        with suppress(BlockingIOError):
            os.write(self._write_end, b"!")

    def clear(self) -> None:
        with suppress(BlockingIOError):
            os.read(self._read_end, 1 << 16)

    def close(self) -> None:
        os.close(self._read_end)
        os.close(self._write_end)


def initial_environment() -> dict[str, str]:
    """Return the environment with which this process started, or the current one if unavailable."""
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
    """Apply the TZ environment variable to this process's local time."""
    if hasattr(time, "tzset"):
        time.tzset()
        return
    # Cross-compiled Pythons, such as conda's for arm64, have no tzset. POSIX requires mktime to
    # read TZ as well, so call that, and then set the time module's constants as tzset would.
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
    """Return the folders added with ``os.add_dll_directory``. A ``ChildProcess`` inherits them."""
    return []


def read_umask() -> int | None:
    """Return the umask, or None if it is unknown.

    This avoids ``os.umask``, which would temporarily change the umask for all threads.
    """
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
    """Return the soft and hard limits on this process's number of open files."""
    # Imported lazily, because early imports delay the start of a script's workers.
    import resource

    soft, hard = (
        sys.maxsize if limit == resource.RLIM_INFINITY else limit
        for limit in resource.getrlimit(resource.RLIMIT_NOFILE)
    )
    return soft, hard


def raise_open_files_limit(count: int) -> None:
    """Raise the soft limit on open files to ``count``, or as far as the system allows."""
    # Imported lazily, because early imports delay the start of a script's workers.
    import resource

    soft, hard = open_files_limits()
    if soft < (wanted := min(count, hard)):
        kind = resource.RLIMIT_NOFILE
        # If the system rejects the new limit, continue with the current one.
        with suppress(OSError, ValueError):
            resource.setrlimit(kind, (wanted, resource.getrlimit(kind)[1]))
