"""Finds the pages of a copy-on-write mapping that this process has modified.

Only Linux exposes this information: ``/proc/self/pagemap`` has an 8-byte entry for each page. A
modified page is no longer backed by the file, and is either resident or swapped out.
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
    """Return the byte offsets of the modified pages of a contiguous array, or None if unsupported.

    The offset of the array's first page can be negative.
    """
    return _read_pagemap(array) if _pagemap_tracks_writes() else None


@functools.cache
def _pagemap_tracks_writes() -> bool:
    """Return whether the page map reflects writes. Linux emulators may provide it without data."""
    offsets = _read_pagemap(numpy.ones(1, "u1"))
    return offsets is not None and len(offsets) == 1


def _read_pagemap(array: Any) -> Any:
    first, offset_in_page = divmod(array.ctypes.data, mmap.PAGESIZE)
    entries = numpy.empty(-(-(offset_in_page + array.nbytes) // mmap.PAGESIZE), "u8")
    try:
        with open(f"{PROC}/self/pagemap", "rb") as file:
            file.seek(first * _ENTRY_BYTES)
            if file.readinto(entries.data) != entries.nbytes:
                return None
    except OSError:
        return None
    is_mapped = (entries & numpy.uint64(_PRESENT | _SWAPPED)) != 0
    is_private = (entries & numpy.uint64(_OF_FILE)) == 0
    return numpy.flatnonzero(is_mapped & is_private) * mmap.PAGESIZE - offset_in_page
