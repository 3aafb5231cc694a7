"""Tracks which byte ranges of a block have been received."""

from __future__ import annotations

from map_reduce.errors import (
    ProtocolError,
)

RANGES_MAX = 1024
"""Maximum number of disjoint ranges per block. Limits the memory that a malicious sender can use.

Legitimate chunks are received almost in order.
"""


class ReceivedRanges:
    """The byte ranges of a block that have been received so far, merged and sorted."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._ranges: list[tuple[int, int]] = []

    def add(self, offset: int, length_bytes: int) -> None:
        """Record a received chunk.

        Raises:
            ProtocolError: the chunk lies outside the block, or there are too many gaps between
                chunks.
        """
        start, end = offset, offset + length_bytes
        if start < 0 or end > self._size_bytes:
            raise ProtocolError(
                f"a piece at {start}…{end} does not fit a block of {self._size_bytes} bytes"
            )
        if len(self._ranges) >= RANGES_MAX and start != self._ranges[-1][1]:
            raise ProtocolError(f"pieces with more than {RANGES_MAX} gaps between them")
        disjoint = []
        for low, high in self._ranges:
            if high < start or low > end:
                disjoint.append((low, high))
            else:
                start, end = min(start, low), max(end, high)
        self._ranges = sorted([*disjoint, (start, end)])

    @property
    def complete(self) -> bool:
        return self._ranges == [(0, self._size_bytes)]
