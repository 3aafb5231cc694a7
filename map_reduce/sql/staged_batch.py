"""The format in which a worker passes a batch of rows to the script."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from itertools import groupby
from typing import Any, NamedTuple

import msgspec

from map_reduce.messages.base import msgpack_decoder

# Rows are decoded as tuples, because the garbage collector would keep scanning lists.
_FIELDS: Any = tuple[list[str], list[tuple[Any, ...] | str], list[tuple[int, ...]]]


class StagedBatch(NamedTuple):
    """Encoded rows, in their order.

    Attributes:
        rows: the results of ``Backend.encode_rows``. Each row has a cell for each name.
        omitted: for each row, the indexes of the columns that it omits. Their cells are NULL.
    """

    names: list[str]
    rows: list[Any]
    omitted: list[tuple[int, ...]]

    def iter_runs(self) -> Iterator[tuple[list[int], list[Any]]]:
        """Yield consecutive rows that omit the same columns, with the other columns' indexes."""
        columns = range(len(self.names))
        present = {one: [at for at in columns if at not in one] for one in set(self.omitted)}
        start = 0
        for omitted, group in groupby(self.omitted):
            stop = start + len([*group])
            yield present[omitted], self.rows[start:stop]
            start = stop

    def measure_rows(self) -> int:
        """Return the approximate size of the rows, in bytes."""
        return len(msgspec.msgpack.encode(self.rows))

    def halve(self) -> tuple[StagedBatch, StagedBatch]:
        middle = len(self.rows) // 2
        first = StagedBatch(self.names, self.rows[:middle], self.omitted[:middle])
        return first, StagedBatch(self.names, self.rows[middle:], self.omitted[middle:])

    def to_bytes(self) -> bytes:
        return zlib.compress(msgspec.msgpack.encode(self), 1)

    @classmethod
    def from_bytes(cls, staged: bytes) -> StagedBatch:
        """Decode a batch. Raise zlib.error if it is incomplete or corrupt."""
        return cls(*msgpack_decoder(_FIELDS).decode(zlib.decompress(staged)))

    @classmethod
    def without_omissions(cls, names: list[str], rows: list[Any]) -> StagedBatch:
        return cls(names, rows, [()] * len(rows))


ReadBatches = Callable[[], Iterator[StagedBatch]]
"""Yields all batches of a load, in their order. Each call starts at the first batch."""
