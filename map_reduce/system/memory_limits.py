"""Enforces the memory limit that a job sets for a worker process.

The limit is for memory in use. But Linux can only limit the memory that a process
*reserves* (RLIMIT_DATA), and that can be much more: each thread reserves 8 MiB for its stack and
mostly uses a few kB. So the kernel's limit is adjusted several times a second::

    reserved and not used │ in use │ left of the limit │ the same again, for large reservations │
                                                                                    kernel's limit

If more memory is in use than allowed, nothing more can be reserved. Python then raises a
MemoryError at that place.

Other systems have no limit that works so. There the memory is measured just as often, and the main
thread is interrupted with a MemoryError if too much is in use. A single call of native code can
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
"""Reserve above the limit, with which the interpreter itself can report the error."""

CLOSE_SHARE = 0.5
"""If more than this share of the limit is in use, it is checked more often."""

CLOSE_CHECK_S = 0.005


def lower_limit(first_mb: int, other_mb: int) -> int:
    """The lower of two limits; 0 means no limit."""
    return min(filter(None, (first_mb, other_mb)), default=0)


class _KernelBound:
    """Limits memory inside the ``with`` block, which the main thread runs.

    Args:
        mb_max: the limit in MiB; 0: no limit.
        exempt_bytes: memory in use that does not count.
    """

    def __init__(self, mb_max: int, exempt_bytes: int = 0) -> None:
        self._exempt_bytes = exempt_bytes
        self._bytes_max = mb_max << 20
        self._lock = threading.Lock()
        self._before: tuple[int, int] | None = None
        self._stop_bytes = 0  # the kernel's limit while too much is in use
        self._is_close = False

    def __enter__(self) -> _KernelBound:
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
        """How long to wait until the next check."""
        return min(usual_s, CLOSE_CHECK_S) if self._is_close else usual_s

    def check(self) -> bool:
        """Adjust the kernel's limit; return whether it could. Can be called from any thread."""
        if not self._bytes_max:
            return False
        with self._lock:
            if self._before is None:
                return False
            try:
                used, reserved = _in_use_and_reserved()
            except (OSError, MemoryError):
                return False  # no descriptor or no memory is free: the limit stays as it is
            used -= self._exempt_bytes
            self._is_close = used > CLOSE_SHARE * self._bytes_max
            if used <= self._bytes_max:
                self._stop_bytes = 0
                self._set(max(0, reserved - used) + 2 * self._bytes_max)
            elif not self._stop_bytes:
                self._stop_bytes = reserved + SPARE_BYTES
                self._set(self._stop_bytes)
            return True

    def raise_if_exceeded(self) -> None:
        """For the handler of ``signals.INTERRUPT``."""

    def _set(self, size_bytes: int) -> None:
        assert self._before is not None
        hard = self._before[1]
        wanted = size_bytes if hard == resource.RLIM_INFINITY else min(size_bytes, hard)
        resource.setrlimit(resource.RLIMIT_DATA, (wanted, hard))


class _MeasuredBound(_KernelBound):
    """The same without the help of the kernel."""

    _main: int | None = None  # inside the block
    _is_exceeded = False

    def __enter__(self) -> _MeasuredBound:
        self._main = threading.get_ident()
        return self

    def __exit__(self, *_: object) -> None:
        self._main = None

    def check(self) -> bool:
        if not self._bytes_max or (main := self._main) is None:
            return False
        used = read_process_memory(os.getpid()) - self._exempt_bytes
        self._is_close = used > CLOSE_SHARE * self._bytes_max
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


MemoryBound = _KernelBound if IS_LINUX else _MeasuredBound


def _in_use_and_reserved() -> tuple[int, int]:
    """Private memory in use and reserved, in bytes. Raises OSError."""
    file = os.open(STATM, os.O_RDONLY)
    try:
        _, resident, shared, _, _, data, _ = map(int, os.read(file, 128).split())
    finally:
        os.close(file)
    return (resident - shared) * resource.getpagesize(), data * resource.getpagesize()
