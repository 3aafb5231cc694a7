"""Returns unused heap memory from the C allocator to the operating system.

Many threads allocate and free messages of all sizes, which fragments the heap. Free memory between
live objects stays with the process. After a few thousand jobs this adds up to megabytes, although
the number of live objects has not grown. glibc releases such pages on request.
"""

from __future__ import annotations

from map_reduce.system.machine import trim_heap

TRIM_INTERVAL_S = 30.0


class Allocator:
    """Periodically trims this process's heap. Has no effect unless the C library is glibc."""

    def __init__(self) -> None:
        self._trim = trim_heap
        self._next_s = 0.0

    def trim_if_due(self, now_s: float) -> None:
        """Release unused heap memory if the trim interval has elapsed. This takes milliseconds."""
        if now_s >= self._next_s:
            self._next_s = now_s + TRIM_INTERVAL_S
            self._trim()
