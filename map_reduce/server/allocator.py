"""Returns memory to the system that the C library holds but nothing uses.

Many threads make and free messages of all sizes. Freed memory between two live objects stays with
the process: megabytes after some thousand jobs, although there are no more live objects than at
first. glibc returns such pages on request.
"""

from __future__ import annotations

import ctypes
import sys

TRIM_INTERVAL_S = 30.0


class Allocator:
    """The C library's allocator of this process. Does nothing unless the library is glibc."""

    def __init__(self) -> None:
        library = ctypes.CDLL(None) if sys.platform == "linux" else None
        self._trim = getattr(library, "malloc_trim", None)
        self._next_s = 0.0

    def trim_if_due(self, now_s: float) -> None:
        """Return unused memory if it is time to do so again; takes milliseconds."""
        if self._trim is not None and now_s >= self._next_s:
            self._next_s = now_s + TRIM_INTERVAL_S
            self._trim(0)
