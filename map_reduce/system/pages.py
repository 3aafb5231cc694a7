"""Finds the pages of a copy-on-write mapping that this process has written to.

Only Linux tells: ``/proc/self/pagemap`` has an entry of 8 bytes for each page. A page that was
written to no longer belongs to the file, and is either in memory or swapped out.
"""

from __future__ import annotations

import functools
import mmap
from typing import Any

import numpy

from map_reduce.system.machine import PROC

_ENTRY_BYTES = 8
_PRESENT = 1 << 63
_SWAPPED = 1 << 62
_OF_FILE = 1 << 61


def find_written_pages(array: Any) -> Any:
    """Return the offsets in bytes at which the written pages of a contiguous array begin, or None
    if the system does not tell. The offset of the array's first page can be negative."""
    return _read_pagemap(array) if _reports_writes() else None


@functools.cache
def _reports_writes() -> bool:
    """Whether a write shows in the page map. An emulator of Linux can have the file, and not fill
    it."""
    offsets = _read_pagemap(numpy.ones(1, "u1"))
    return offsets is not None and len(offsets) == 1


def _read_pagemap(array: Any) -> Any:
    first, inset = divmod(array.ctypes.data, mmap.PAGESIZE)
    entries = numpy.empty(-(-(inset + array.nbytes) // mmap.PAGESIZE), "u8")
    try:
        with open(f"{PROC}/self/pagemap", "rb") as file:
            file.seek(first * _ENTRY_BYTES)
            if file.readinto(entries.data) != entries.nbytes:
                return None
    except OSError:
        return None
    is_mapped = (entries & numpy.uint64(_PRESENT | _SWAPPED)) != 0
    is_own = (entries & numpy.uint64(_OF_FILE)) == 0
    return numpy.flatnonzero(is_mapped & is_own) * mmap.PAGESIZE - inset
