"""Runs code in a copy of this process that can affect nothing outside its own memory.

    this process ── forks ──▶ paused copy ── forks for each run ──▶ confined process

The paused copy preserves the memory of one moment, so that all runs start from it. It has none of
the parent's files, connections or writable shared memory. A confined process can also make no
system call except to allocate memory and to return its result. Any other call ends it at once, so
no ``except`` clause sees an error. That includes waiting for a lock that another thread held at the
time of the fork. Sleeps return immediately.

This needs Linux on x86-64 or ARM64. Elsewhere, :func:`start_copy` returns None.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import io
import marshal
import os
import signal
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, NamedTuple, NoReturn

from map_reduce.system import IS_LINUX, machine

if IS_LINUX:
    import resource

LIFETIME_S = 60
"""Time after which a copy exits by itself, which releases the pages that only it still uses."""

MEMORY_DIVISOR = 8
"""A process is copied only if it uses at most this part of the available memory.

The paused copy and a run can each end up with their own version of every page.
"""

GROWTH_BYTES_MAX = 256 << 20
"""Memory that a confined process can allocate in addition to what it has inherited."""

_DEVICES = (b" /dev/nvidia", b" /dev/dri/", b" /dev/kfd", b" /dev/dxg", b" /dev/infiniband/")
"""Mapped devices that can write to a process's memory. A fork can disturb their drivers."""

_FAULTS = ("SIGSYS", "SIGSEGV", "SIGBUS", "SIGABRT", "SIGILL", "SIGFPE")
_LENGTH = struct.Struct("Q")


class _SystemCalls(NamedTuple):
    """The numbers of an architecture and of its system calls, from the kernel's headers."""

    architecture: int
    write: int
    futex: int
    # nanosleep and clock_nanosleep
    sleeps: tuple[int, ...]
    # mmap, mprotect, munmap, mremap, brk, madvise, mbind, rt_sigprocmask and exit_group
    harmless: tuple[int, ...]


_SYSTEM_CALLS = {
    "x86_64": _SystemCalls(0xC000003E, 1, 202, (35, 230), (9, 10, 11, 25, 12, 28, 237, 14, 231)),
    "aarch64": _SystemCalls(
        0xC00000B7, 64, 98, (101, 115), (222, 226, 215, 216, 214, 233, 235, 135, 94)
    ),
}

# From <linux/prctl.h>, <linux/seccomp.h>, <linux/filter.h> and <linux/futex.h>.
_SET_PDEATHSIG, _SET_DUMPABLE, _SET_SECCOMP, _SET_NO_NEW_PRIVS = 1, 4, 22, 38
_MODE_FILTER = 2
_TRAP, _RETURN_ZERO, _ALLOW = 0x30000, 0x50000, 0x7FFF0000
_NUMBER_AT, _ARCHITECTURE_AT, _FIRST_ARGUMENT_AT, _SECOND_ARGUMENT_AT = 0, 4, 16, 24
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_FUTEX_WAKE_PRIVATE = 129


class NoResultError(Exception):
    """A copy or a confined process has ended, or has run out of time, without a result."""


class PausedCopy:
    """A copy of this process that waits for requests. Create it with :func:`start_copy`."""

    def __init__(self, pid: int, connection: socket.socket) -> None:
        self._pid = pid
        self._connection = connection

    def request(self, message: Any, timeout_s: float) -> Any:
        """Send a value of built-in types, and return the response. Can raise NoResultError."""
        self._connection.settimeout(timeout_s)
        try:
            _send(self._connection, message)
            return _receive(self._connection)
        except (OSError, EOFError) as error:
            raise NoResultError from error

    def close(self) -> None:
        """Kill the copy and its confined process."""
        self._connection.close()
        # If user code has reaped the copy, its id can belong to another process by now.
        with contextlib.suppress(ChildProcessError):
            if not os.waitpid(self._pid, os.WNOHANG)[0]:
                os.kill(self._pid, signal.SIGKILL)
                os.waitpid(self._pid, 0)


def is_supported() -> bool:
    """Return whether this system can confine a copy."""
    return IS_LINUX and sys.maxsize >> 32 > 0 and os.uname().machine in _SYSTEM_CALLS


def start_copy(respond: Callable[[Any], Any]) -> PausedCopy | None:
    """Fork a copy that passes each request to ``respond``, or return None if that is unsafe.

    ``respond`` must call untrusted code only through :func:`run_confined`. The copy is killed when
    the calling thread exits.
    """
    try:
        if not is_supported() or not _can_afford_copy():
            return None
        _load_libc()
        own, other = socket.socketpair()
    except OSError:
        return None
    parent = os.getpid()
    # The copy must never run the parent's signal handlers.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        with other:
            if not (pid := _fork_silently()):
                _serve(respond, other, parent)
    except OSError:
        own.close()
        return None
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return PausedCopy(pid, own)


def run_confined(function: Callable[[], Any], cpu_s_max: float) -> Any:
    """Call a function in a confined fork of the paused copy, and return its result.

    Raises:
        NoResultError: the function has raised an exception, exceeded a limit, or tried to reach
            something outside its process. Or its result is not of built-in types.
    """
    reading, writing = os.pipe()
    parent = os.getpid()
    # Unlike os.fork(), this runs no Python hooks, which would reset some of the copy's state.
    if not (pid := _load_libc().fork()):
        try:
            _die_with(parent)
            _confine(writing, cpu_s_max)
            data = memoryview(marshal.dumps(function()))
            while data:
                data = data[os.write(writing, data) :]
            os._exit(0)
        finally:
            os._exit(1)
    os.close(writing)
    with io.FileIO(reading) as pipe:
        result = pipe.readall()
    if pid < 0 or os.waitpid(pid, 0)[1] or not result:
        raise NoResultError
    return marshal.loads(result)


def _can_afford_copy() -> bool:
    if any(device in line for line in _read_mappings() for device in _DEVICES):
        return False
    available_bytes = min(machine.read_machine_memory()[0], machine.memory_bytes())
    return machine.read_process_memory(os.getpid()) * MEMORY_DIVISOR <= available_bytes


def _fork_silently() -> int:
    """Fork without the warning about threads, which Python issues since 3.12."""
    import warnings

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def _serve(respond: Callable[[Any], Any], connection: socket.socket, parent: int) -> NoReturn:
    try:
        # Finalizers belong to the parent, and a collection would copy most pages.
        gc.disable()
        _die_with(parent)
        _detach(connection.fileno())
        connection.settimeout(None)
        while True:
            _send(connection, respond(_receive(connection)))
    finally:
        os._exit(0)


def _die_with(parent: int) -> None:
    _prctl(_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)


def _detach(kept: int) -> None:
    """Give up all files, connections and writable shared memory, except for one descriptor."""
    libc = _load_libc()
    null = os.open(os.devnull, os.O_RDWR)
    # Closing them would let new descriptors get numbers that file objects still use.
    for descriptor in {*map(int, os.listdir(f"{machine.PROC}/self/fd"))} - {null, kept}:
        os.dup2(null, descriptor)
    for line in _read_mappings():
        addresses, permissions = line.split()[:2]
        if b"w" in permissions and b"s" in permissions:
            start, end = (int(address, 16) for address in addresses.split(b"-"))
            if libc.mprotect(ctypes.c_void_p(start), ctypes.c_size_t(end - start), 0):
                raise OSError("shared memory cannot be protected")
    with io.FileIO(f"{machine.PROC}/self/oom_score_adj", "w") as score:
        score.write(b"%d" % machine.OOM_SCORE_MAX)
    _prctl(_SET_DUMPABLE, 0)
    # With _exit as their handler, faults cause no core dump and no line in the kernel's log.
    handlers: dict[int, Any] = {getattr(signal, name): libc._exit for name in _FAULTS}
    handlers |= dict.fromkeys((signal.SIGALRM, signal.SIGPROF, signal.SIGCHLD))
    for number, handler in handlers.items():
        libc.signal(number, handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, handlers)
    signal.alarm(LIFETIME_S)


def _confine(result_descriptor: int, cpu_s_max: float) -> None:
    with io.FileIO(machine.STATM) as file:
        reserved_bytes = int(file.readall().split()[5]) * resource.getpagesize()
    limits = {reserved_bytes + GROWTH_BYTES_MAX, resource.getrlimit(resource.RLIMIT_DATA)[0]}
    limit = min(limits - {resource.RLIM_INFINITY})
    resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    signal.setitimer(signal.ITIMER_PROF, cpu_s_max)
    instructions = [*_build_filter(_SYSTEM_CALLS[os.uname().machine], result_descriptor)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *one) for one in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    buffer = ctypes.create_string_buffer(program)
    _prctl(_SET_NO_NEW_PRIVS, 1)
    _prctl(_SET_SECCOMP, _MODE_FILTER, ctypes.addressof(buffer))


def _build_filter(calls: _SystemCalls, result_descriptor: int) -> Iterator[tuple[int, ...]]:
    """Yield the BPF instructions of a seccomp filter, as (code, jump if true, else, operand)."""

    def return_if(values: tuple[int, ...], action: int) -> Iterator[tuple[int, ...]]:
        for value in values:
            yield from ((_JUMP_IF_EQUAL, 0, 1, value), (_RETURN, 0, 0, action))

    trap = _RETURN, 0, 0, _TRAP
    yield from ((_LOAD, 0, 0, _ARCHITECTURE_AT), (_JUMP_IF_EQUAL, 1, 0, calls.architecture), trap)
    yield _LOAD, 0, 0, _NUMBER_AT
    yield from return_if(calls.harmless, _ALLOW)
    yield from return_if(calls.sleeps, _RETURN_ZERO)
    # Standard output and standard error are the null device by now.
    for number, offset, allowed in (
        (calls.write, _FIRST_ARGUMENT_AT, (1, 2, result_descriptor)),
        (calls.futex, _SECOND_ARGUMENT_AT, (_FUTEX_WAKE_PRIVATE,)),
    ):
        block = [(_LOAD, 0, 0, offset), *return_if(allowed, _ALLOW), trap]
        yield from ((_JUMP_IF_EQUAL, 0, len(block), number), *block)
    yield trap


@cache
def _load_libc() -> ctypes.PyDLL:
    """Return the C library. Its functions keep the GIL, which a fork must not release."""
    return ctypes.PyDLL(None)


def _prctl(option: int, *arguments: int) -> None:
    padded = (*arguments, 0, 0, 0)[:4]
    if _load_libc().prctl(option, *map(ctypes.c_ulong, padded)):
        raise OSError(f"prctl({option}) has failed")


def _read_mappings() -> list[bytes]:
    with io.FileIO(f"{machine.PROC}/self/maps") as file:
        return file.readall().splitlines()


def _send(connection: socket.socket, message: Any) -> None:
    data = marshal.dumps(message)
    connection.sendall(_LENGTH.pack(len(data)) + data, socket.MSG_NOSIGNAL)


def _receive(connection: socket.socket) -> Any:
    [length] = _LENGTH.unpack(_read_exactly(connection, _LENGTH.size))
    return marshal.loads(_read_exactly(connection, length))


def _read_exactly(connection: socket.socket, length: int) -> bytearray:
    data = bytearray()
    while len(data) < length:
        if not (chunk := connection.recv(length - len(data))):
            raise EOFError
        data += chunk
    return data
