"""Decides how many rows go into each file if ``save`` limits the rows or the bytes of its files.

The size of a compressed file or a Parquet file is known only when it is complete. So a file is
written with an estimated number of rows, and written again if it is too large or much too small.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import NamedTuple

from map_reduce.writers.formats import Header

FULL_SHARE = 0.9
"""A file is large enough if it has this share of the bytes that are allowed."""

TARGET_SHARE = 0.95

ESTIMATES_MAX = 3
"""After this many estimates, the number of rows is found by bisection."""


class FileLimits(NamedTuple):
    """The most rows and bytes that a file may have. None means that there is no limit."""

    rows: int | None = None
    size_bytes: int | None = None

    def is_within(self, other: FileLimits) -> bool:
        """Whether files that keep these limits also keep the other ones."""
        pairs = zip(self, other, strict=True)
        return all(most is None or (own is not None and own <= most) for own, most in pairs)

    def with_room_for(self, header: Header) -> FileLimits:
        """Return the limits for CSV files that get this header after they are written."""
        if self.size_bytes is None or header is None or isinstance(header, bool):
            return self
        room = sum(len(ascii(name)) + 2 for name in header)  # with quotes and a separator
        return self._replace(size_bytes=max(1, self.size_bytes - room))


NO_LIMITS = FileLimits()


def fill_file(write: Callable[[int], int], limits: FileLimits, available: int, guess: int) -> int:
    """Write one file, and return its number of rows. It has at least one row, however large.

    Args:
        write: writes the file anew with this number of rows, and returns its size in bytes.
        available: how many rows are left.
        guess: how many rows will probably fill the file.
    """
    most = min(available, limits.rows or available)
    limit = limits.size_bytes
    if limit is None:
        write(most)
        return most
    fitting = 0
    too_many = most + 1
    rows = guess
    attempts = count(1)
    while too_many - fitting > 1:
        written = min(max(rows, fitting + 1), too_many - 1)
        size = write(written)
        if size > limit:
            too_many = written
        elif size >= FULL_SHARE * limit or size + size / written > limit:
            return written
        else:
            fitting = written
        if next(attempts) <= ESTIMATES_MAX:
            rows = int(written * TARGET_SHARE * limit / size)
        else:
            rows = min(2 * written, (fitting + too_many) // 2)
    if fitting not in (0, written):
        write(fitting)
    return max(1, fitting)
