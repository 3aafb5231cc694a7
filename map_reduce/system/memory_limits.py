"""Enforces a job's memory limit in a worker process.

The limit applies to memory in use. Linux can only limit the memory that a process *reserves*
(RLIMIT_DATA), which can be much more: each thread reserves 8 MiB for its stack, but typically uses
a few kB. The kernel's limit is therefore adjusted several times per second::

    reserved but unused │ in use │ rest of the limit │ the limit again, for large reservations │
                                                                                  kernel's limit

Once usage exceeds the limit, no more memory can be reserved, and Python raises a MemoryError at the
allocation that fails.

Other systems have no comparable kernel limit. There, usage is measured equally often, and the main
thread is interrupted with a MemoryError if it is too high. A single call into native code can
exceed the limit until it returns.
"""

from __future__ import annotations

import os
import threading
from types import TracebackType

from map_reduce.system import IS_LINUX, signals
from map_reduce.system.machine import STATM, read_process_memory

if IS_LINUX:
    import resource

SPARE_BYTES = 8 << 20
"""Extra memory allowed beyond the limit, so that the interpreter can still report the error."""

NEAR_LIMIT_FRACTION = 0.5
"""Fraction of the memory limit above which usage is checked more frequently."""

NEAR_LIMIT_CHECK_S = 0.005


def lower_limit(first_mb: int, other_mb: int) -> int:
    """Return the lower of two memory limits, where 0 means unlimited."""
    return min(filter(None, (first_mb, other_mb)), default=0)


class _KernelMemoryLimit:
    """A context manager that limits memory usage with RLIMIT_DATA. Enter it in the main thread.

    Args:
        mb_max: the limit in MiB, or 0 for no limit.
        exempt_bytes: the amount of used memory that does not count towards the limit.
    """

    def __init__(self, mb_max: int, exempt_bytes: int = 0) -> None:
        self._exempt_bytes = exempt_bytes
        self._bytes_max = mb_max << 20
        self._lock = threading.Lock()
        self._before: tuple[int, int] | None = None
        self._stop_bytes = 0  # the kernel's limit while usage is too high, otherwise 0
        self._is_close = False

    def __enter__(self) -> _KernelMemoryLimit:
        if self._bytes_max:
            self._before = resource.getrlimit(resource.RLIMIT_DATA)
            if not self.check():
                self._set(self._exempt_bytes + 2 * self._bytes_max)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with self._lock:
            before = self._before
            self._before = None
            if before is not None:
                resource.setrlimit(resource.RLIMIT_DATA, before)

    def pause_s(self, usual_s: float) -> float:
        """Return the delay before the next check, which is shorter when usage is near the limit."""
        return min(usual_s, NEAR_LIMIT_CHECK_S) if self._is_close else usual_s

    def check(self) -> bool:
        """Adjust the kernel's limit to the current usage. Return True on success. Thread-safe."""
        if not self._bytes_max:
            return False
        with self._lock:
            if self._before is None:
                return False
            try:
                used, reserved = _read_used_and_reserved_bytes()
            except (OSError, MemoryError):
                # The process is out of file descriptors or memory. Keep the current limit.
                return False
            used -= self._exempt_bytes
            self._is_close = used > NEAR_LIMIT_FRACTION * self._bytes_max
            if used <= self._bytes_max:
                self._stop_bytes = 0
                self._set(max(0, reserved - used) + 2 * self._bytes_max)
            elif not self._stop_bytes:
                self._stop_bytes = reserved + SPARE_BYTES
                self._set(self._stop_bytes)
            return True

    def raise_if_exceeded(self) -> None:
        """Raise MemoryError if a check found the limit exceeded. Call from the interrupt handler.

        This implementation does nothing, because the kernel enforces the limit.
        """

    def _set(self, size_bytes: int) -> None:
        assert self._before is not None
        hard = self._before[1]
        wanted = size_bytes if hard == resource.RLIM_INFINITY else min(size_bytes, hard)
        resource.setrlimit(resource.RLIMIT_DATA, (wanted, hard))


class _PolledMemoryLimit(_KernelMemoryLimit):
    """Limits memory usage by polling and interrupting the main thread, without kernel support."""

    _main: int | None = None  # the main thread's id, set only inside the with block
    _is_exceeded = False

    def __enter__(self) -> _PolledMemoryLimit:
        self._main = threading.get_ident()
        return self

    def __exit__(self, *_: object) -> None:
        self._main = None

    def check(self) -> bool:
        if not self._bytes_max or (main := self._main) is None:
            return False
        used = read_process_memory(os.getpid()) - self._exempt_bytes
        self._is_close = used > NEAR_LIMIT_FRACTION * self._bytes_max
        if used <= self._bytes_max:
            self._stop_bytes = 0
        elif used > self._stop_bytes:
            self._stop_bytes = used + SPARE_BYTES
            self._is_exceeded = True
            signals.interrupt_main(main)
        return True

    def raise_if_exceeded(self) -> None:
        if self._is_exceeded and self._main is not None:
            self._is_exceeded = False
            raise MemoryError


MemoryBound = _KernelMemoryLimit if IS_LINUX else _PolledMemoryLimit


def _read_used_and_reserved_bytes() -> tuple[int, int]:
    """Return this process's used and reserved private memory in bytes. Can raise OSError."""
    file = os.open(STATM, os.O_RDONLY)
    try:
        _, resident, shared, _, _, data, _ = map(int, os.read(file, 128).split())
    finally:
        os.close(file)
    return (resident - shared) * resource.getpagesize(), data * resource.getpagesize()
