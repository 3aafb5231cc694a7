"""Decides how many rows to write to each file when ``save`` has a row or size limit.

The size of a compressed or Parquet file is known only once it is complete. Each file is therefore
written with an estimated number of rows, and rewritten if it is too large or much too small.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import NamedTuple

from map_reduce.writers.formats import Header

FULL_FRACTION = 0.9
"""Fraction of the size limit at which a file counts as full."""

TARGET_FRACTION = 0.95

ESTIMATES_MAX = 3
"""Maximum number of extrapolated row counts to try before switching to bisection."""

FIRST_GUESS_ROWS = 1 << 10
"""Number of rows to try first, if the files must depend only on their rows (``chunking.py``)."""


class FileLimits(NamedTuple):
    """The maximum number of rows and bytes per file. None means unlimited."""

    rows: int | None = None
    size_bytes: int | None = None

    def is_within(self, other: FileLimits) -> bool:
        """Return whether every file that satisfies these limits also satisfies ``other``."""
        pairs = zip(self, other, strict=True)
        return all(limit is None or (own is not None and own <= limit) for own, limit in pairs)

    def reserve_header(self, header: Header) -> FileLimits:
        """Return limits that reserve space for a CSV header that will be added after writing."""
        if self.size_bytes is None or header is None or isinstance(header, bool):
            return self
        # ascii() includes two quotes, and the two extra bytes allow for a separator.
        header_bytes = sum(len(ascii(name)) + 2 for name in header)
        return self._replace(size_bytes=max(1, self.size_bytes - header_bytes))


NO_LIMITS = FileLimits()


def fill_file(write: Callable[[int], int], limits: FileLimits, available: int, guess: int) -> int:
    """Write one file that is nearly as large as the limits allow, and return its number of rows.

    The file always gets at least one row, however large that row is.

    Args:
        write: rewrites the file with the given number of rows, and returns its size in bytes.
        available: the number of rows that remain to be written.
        guess: an estimate of how many rows will fill the file.
    """
    rows_max = min(available, limits.rows or available)
    limit = limits.size_bytes
    if limit is None:
        write(rows_max)
        return rows_max
    fitting = 0
    too_many = rows_max + 1
    rows = guess
    attempts = count(1)
    while too_many - fitting > 1:
        written = min(max(rows, fitting + 1), too_many - 1)
        size = write(written)
        if size > limit:
            too_many = written
        elif size >= FULL_FRACTION * limit or size + size / written > limit:
            return written
        else:
            fitting = written
        if next(attempts) <= ESTIMATES_MAX:
            rows = int(written * TARGET_FRACTION * limit / size)
        else:
            rows = min(2 * written, (fitting + too_many) // 2)
    if fitting not in (0, written):
        write(fitting)
    return max(1, fitting)
