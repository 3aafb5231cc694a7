"""Holds plain pairs in the tables of the compiled part.

A table has the sum or the values of each key, for word counts and indexes. Packed pairs are the
bytes of their pickles. ``native/table.h`` and ``native/pairs.h`` explain them. They accept only
plain pairs. At the first other pair, the collector (``map/collectors/``) continues with a dict or
with lists. They give normal segments and results, in the order in which the keys came.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import accumulate, pairwise
from typing import Any

from map_reduce.execution.shuffle.keys import PRIMES, plain_fingerprint
from map_reduce.execution.shuffle.pairs import Pairs, are_mostly_different
from map_reduce.execution.shuffle.partitions import (
    VALUES_MAX,
    cut_flat_groups,
    encode_pieces,
    encode_sorted_pairs,
)
from map_reduce.execution.shuffle.ranges import RangePartitioner
from map_reduce.execution.shuffle.segments import Segment, with_header
from map_reduce.execution.shuffle.serialization import PIECE_BYTES
from map_reduce.util.native import compiled

_SEED_BYTES = 16

KEYS_MOVED_MAX = 1 << 18
"""Tables with more keys are not converted to dicts, which need three times as much memory."""

LARGE_PAIR_BYTES = 64
"""Larger pairs are written without grouping them first."""

ONCE_SHARE_MIN = 0.95
"""If at least this share of the pairs have a new key, a table is not worth its time."""

KEYS_AT_A_TIME, VALUES_AT_A_TIME = 1 << 10, 1 << 14
"""Few enough to stay in the processor's cache until they are reduced."""

GROUP_VALUES_MAX = 1 << 18
"""Keys with more values are reduced in the way that limits their memory."""

GROUP_NESTED_BYTES_MAX = 4 << 20
"""So are keys with more bytes of tuples, lists and dicts, whose objects are far larger."""


class SumTable:
    """The sum of each key's values. Needs the compiled part.

    Args:
        counts: whether each pair counts as 1, whatever its value.

    Attributes:
        add, add_from, merge: see ``util.native.CompiledTable``.
    """

    def __init__(self, *, counts: bool = False) -> None:
        assert compiled is not None
        self.table = table = compiled.Table(os.urandom(_SEED_BYTES), counts)
        self.add = table.add
        self.add_from = table.add_from
        self.merge = table.merge

    def __len__(self) -> int:
        return len(self.table)

    def clear(self) -> None:
        """Forget all keys, and free their memory."""
        self.table.clear()

    def encode(self, partitions: int) -> Iterator[tuple[int, bytes, int]]:
        """The segments, as :func:`partitions.encode_groups` yields them."""
        hashes = plain_fingerprint(only_ints=self.table.has_only_ints())
        for partition, body, count in self._pickled(partitions, counts=True):
            head = partition, count, count, hashes
            yield partition, with_header(*head, body), count

    def segments(self) -> Iterator[tuple[int, Segment]]:
        """Yield all keys as segments of one partition, each with its length in bytes."""
        for _, body, _ in self._pickled(1, counts=True):
            yield len(body), Segment.packed(body)

    def results(self) -> Iterator[tuple[bytes, int]]:
        """Yield all keys as result parts (``reduce/output_writer.py``), each with its number of
        keys."""
        for _, body, count in self._pickled(1, counts=False):
            yield body, count

    def _pickled(self, partitions: int, *, counts: bool) -> Iterator[tuple[int, bytes, int]]:
        first = 0
        for partition, left in enumerate(self.table.deal(partitions, PRIMES[0])):
            while left:
                most = min(left, VALUES_MAX)
                body, count = self.table.pickled(first, most, PIECE_BYTES, counts)
                yield partition, body, count
                first += count
                left -= count


class GroupTable:
    """All values of each key. Needs the compiled part.

    Attributes:
        add, add_from: ``group`` and ``group_from`` of ``util.native.CompiledTable``.
        count_pairs: returns the number of values of all keys.
    """

    def __init__(self) -> None:
        assert compiled is not None
        self._table = compiled.Table(os.urandom(_SEED_BYTES), True)
        self.add, self.add_from = self._table.group, self._table.group_from
        self.count_pairs = self._table.logged

    def __len__(self) -> int:
        return len(self._table)

    def clear(self) -> None:
        """Forget all keys and values, and free their memory."""
        self._table.clear()

    def encode(self, partitions: int) -> Iterator[tuple[int, bytes, int]]:
        """The segments, as :func:`partitions.encode_groups` yields them. This empties the table."""
        sizes = self._table.deal(partitions, PRIMES[0])
        keys, counts, values = self._table.listed()
        self.clear()
        first = start = 0
        for partition, size in enumerate(sizes):
            if size:
                key_counts = counts[first : first + size]
                end = start + sum(key_counts)
                pieces = cut_flat_groups(keys[first : first + size], key_counts, values[start:end])
                yield from encode_pieces(partition, pieces)
                first = first + size
                start = end

    def segment(self) -> Segment:
        self._table.deal(1, PRIMES[0])
        return Segment(*self._table.listed())

    def packed(self) -> PackedPairs | None:
        """A copy as packed pairs, if hardly any key repeats, and all values are plain and have no
        lists or dicts, which map might still fill."""
        if len(self) < ONCE_SHARE_MIN * self.count_pairs():
            return None
        pairs = Pairs()
        packed = PackedPairs(sorts=False)
        pairs.take(self.segment())
        assert compiled is not None
        if compiled.Pairs().dumped(pairs.values) is None:
            return None
        left = packed.add(list(zip(pairs.keys, pairs.values, strict=True)))
        return packed if left is None else None


class PackedPairs:
    """Pairs as bytes. Needs the compiled part.

    Args:
        sorts: whether the keys have to be put in order. Then they must be all str, or all ints.

    Attributes:
        add, add_final, is_waiting: see ``util.native.CompiledPairs``.
    """

    def __init__(self, *, sorts: bool = True) -> None:
        assert compiled is not None
        self._pairs = compiled.Pairs(sorts)
        self.add, self.add_final = self._pairs.add, self._pairs.add_final
        self.is_waiting = self._pairs.is_waiting

    def __len__(self) -> int:
        return len(self._pairs)

    def clear(self) -> None:
        """Forget all pairs, and free their memory."""
        self._pairs.clear()

    def are_better_grouped(self) -> bool:
        """Whether a few keys have many small values. Then it is cheaper to write each key once."""
        return (
            bool(self._pairs)
            and self._pairs.item_bytes() < LARGE_PAIR_BYTES * len(self)
            and not are_mostly_different(self._pairs)
        )

    def encode(
        self, partitions: int, ranges: RangePartitioner | None
    ) -> Iterator[tuple[int, bytes, int]]:
        """The segments, as ``partitions.encode_groups`` gives them."""
        pairs = self._pairs
        if not pairs:
            return
        if ranges is None:
            ends = list(accumulate(pairs.deal(partitions, PRIMES[0]), initial=0))
        else:
            pairs.sort()
            cuts = ranges.cuts_of_one_type(pairs)
            if cuts is None:
                yield from encode_sorted_pairs(self._as_lists(), ranges)
                return
            ends = cuts
        hashes = plain_fingerprint(only_ints=type(pairs[0]) is int)
        for partition, (first, last) in enumerate(pairwise(ends)):
            for body, count in self._pickled(first, last):
                head = partition, count, count, hashes
                yield partition, with_header(*head, body), count

    def _pickled(self, first: int, last: int) -> Iterator[tuple[bytes, int]]:
        while first < last:
            most = min(last - first, VALUES_MAX)
            body, count = self._pairs.pickled(first, most, PIECE_BYTES)
            yield body, count
            first += count

    def to_table(self) -> GroupTable | None:
        """A copy as a table, if keys repeat."""
        if not self._pairs or are_mostly_different(self._pairs):
            return None
        table = GroupTable()
        for body, _ in self._pickled(0, len(self)):
            keys, _, values = Segment.packed(body).lists
            if table.add(list(zip(keys, values, strict=True))) is not None:
                return None
        return table

    def _as_lists(self) -> Pairs:
        pairs = Pairs()
        for body, _ in self._pickled(0, len(self)):
            pairs.take(Segment.packed(body))
        return pairs

    def segment(self) -> Segment:
        pairs = self._as_lists()
        return Segment(pairs.keys, None, pairs.values)

    def take(self, segment: Segment) -> bool:
        """Add the pairs of a segment without copying them. Returns False, and adds nothing, if they
        have other keys or values."""
        return self._pairs.take(segment.body)

    def grouped(
        self, *, in_order: bool
    ) -> Iterator[tuple[int, int, list[Any], list[list[Any]]]] | None:
        """Group the pairs by key, sorted or in order of arrival.

        Yields the number of all keys, the number of earlier ones, some keys, and their lists of
        values. Returns None if one key has too many values.
        """
        count, most_values = self._pairs.group(in_order)
        nested_bytes = most_values * self._pairs.mean_nested_bytes()
        fits = most_values <= GROUP_VALUES_MAX and nested_bytes <= GROUP_NESTED_BYTES_MAX
        return self._groups(count) if fits else None

    def _groups(self, count: int) -> Iterator[tuple[int, int, list[Any], list[list[Any]]]]:
        done = 0
        while done < count:
            keys, lists = self._pairs.groups(
                done, min(KEYS_AT_A_TIME, count - done), VALUES_AT_A_TIME
            )
            yield count, done, keys, lists
            done += len(keys)


def table_to_dict(table: SumTable) -> dict[Any, int]:
    """Convert a table to a dict."""
    sums: dict[Any, int] = {}
    for _, segment in table.segments():
        sums.update(zip(segment.keys, segment.values, strict=True))
    return sums
