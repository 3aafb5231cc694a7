"""Returns memory to the system that the C library holds but nothing uses.

Many threads make and free messages of all sizes. Freed memory between two live objects stays with
the process: megabytes after some thousand jobs, although there are no more live objects than at
first. glibc returns such pages on request.
"""

from __future__ import annotations

from map_reduce.system.machine import trim_heap

TRIM_INTERVAL_S = 30.0


class Allocator:
    """The C library's allocator of this process. Does nothing unless the library is glibc."""

    def __init__(self) -> None:
        self._trim = trim_heap
        self._next_s = 0.0

    def trim_if_due(self, now_s: float) -> None:
        """Return unused memory if it is time to do so again; takes milliseconds."""
        if now_s >= self._next_s:
            self._next_s = now_s + TRIM_INTERVAL_S
            self._trim()
