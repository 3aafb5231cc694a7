"""Adds up the partial sums of the map tasks in a reduce task."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from map_reduce.execution.shuffle.keys import are_plain
from map_reduce.execution.shuffle.segments import Segment
from map_reduce.execution.shuffle.tables import CONVERTED_KEYS_MAX, SumTable, table_to_dict
from map_reduce.util.native import compiled

_INT = frozenset((int,))


class PartitionTotals:
    """Adds up the map tasks' partial sums for the keys of one partition.

    Args:
        use_table: whether to use the C extension's hash table, as long as it accepts all keys.

    Attributes:
        table: the table with all totals, or None if they are in a dict.
    """

    def __init__(self, *, use_table: bool) -> None:
        self.table = SumTable() if use_table and compiled is not None else None
        self._sums: dict[Any, int] = {}

    def __len__(self) -> int:
        return len(self._sums if self.table is None else self.table)

    def add(self, segment: Segment) -> Segment | None:
        """Add a segment's values to the totals.

        Returns None if all values were added, and otherwise a segment with the remaining pairs.
        Adding stops if a value is not an int, if a key has several values, or if the table rejects
        a pair and is too large to be converted to a dict.
        """
        if self.table is not None:
            done = self.table.merge(segment.body)
            if done is None:
                return None
            keys, counts, values = segment.lists
            if counts is not None:
                return segment
            done = done or self.table.add(list(zip(keys, values, strict=True)))
            if done is None:
                return None
            segment = Segment(keys[done:], None, values[done:])
            if len(self.table) > CONVERTED_KEYS_MAX:
                return segment
            self._sums = table_to_dict(self.table)
            self.table = None
        return None if _add_to_dict(self._sums, segment) else segment

    def as_dict(self) -> dict[Any, int]:
        return self._sums if self.table is None else table_to_dict(self.table)

    def segments(self) -> Iterator[tuple[int, Segment]]:
        """Yield the totals as (size in bytes, segment) tuples. This clears ``table``."""
        if self.table is not None:
            remaining = [*self.table.segments()]
            self.table.clear()
            # Pop each segment, so that it is freed as soon as the consumer is done with it.
            remaining.reverse()
            while remaining:
                yield remaining.pop()
        elif self._sums:
            yield 0, Segment(list(self._sums), None, list(self._sums.values()))


def _add_to_dict(sums: dict[Any, int], segment: Segment) -> bool:
    """Add a segment's values to the totals, and return whether that was possible.

    Nothing is changed if a key is not plain, a value is not an int, or a key has several values.
    """
    keys, counts, values = segment.lists
    if counts is not None or not are_plain(keys) or not _INT.issuperset(map(type, values)):
        return False
    if not sums:
        sums.update(zip(keys, values, strict=True))
        if len(sums) == len(keys):
            return True
        # Some keys occur more than once, so the values have to be added one by one.
        sums.clear()
    get = sums.get
    for key, value in zip(keys, values, strict=True):
        sums[key] = get(key, 0) + value
    return True
