"""Collectors that keep a running int total per key, for jobs that sum their values.

A job qualifies if its combiner, or its reduce function if it has no combiner, is ``reducers.sum``,
``reducers.count`` or a user's ``return sum(values)`` (``shipping/functions.py``). Adding each value
immediately is faster than building lists, and needs far less memory::

    SumTableCollector ──▶ SumDictCollector ──▶ GroupCollector
    plain keys, 64 bits   any key, any int     any value

This is exact only for ints. A sum of floats depends on how they are grouped, and an object's
``__radd__`` can return anything. So summing stops at the first value that is not an int:

- With a combiner, the totals so far count as combined values, and the general collector continues.
- Without one, the result must equal ``sum`` over all values in order. As floats, 1e16 + 1 + 1
  differs from 1e16 + 2, so the individual ints are needed, and the split is restarted. To make that
  rare, :class:`SumProbe` keeps the first pairs unchanged.

Without a combiner, other numbers can also come from other map tasks, which only a reduce task can
detect. So the segments are marked as containing totals. If a reduce task finds other numbers
alongside such totals (``shuffle/sources.py``), the map tasks run again without summing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any

from map_reduce.execution.map.collectors.contract import (
    Collector,
    CollectorContext,
    EncodedSegments,
    RestartNeeded,
)
from map_reduce.execution.map.collectors.deferred import new_combining_collector
from map_reduce.execution.map.collectors.general import GroupCollector
from map_reduce.execution.shuffle.keys import canonical_form
from map_reduce.execution.shuffle.pairs import Pairs
from map_reduce.execution.shuffle.segments import mark_as_sums
from map_reduce.execution.shuffle.tables import CONVERTED_KEYS_MAX, SumTable, table_to_dict
from map_reduce.util.native import compiled

PROBED_PAIRS = 1 << 10
"""Number of pairs that a job without a combiner inspects before it starts summing."""

_INTS = frozenset((int, bool))


def new_sum_collector(context: CollectorContext, *, counts: bool = False) -> Collector:
    """Return an empty summing collector. With ``counts``, every pair adds 1, whatever its value."""
    # A table can only be partitioned by hash, but sorting needs key ranges.
    if context.sorts:
        return SumDictCollector(context, {}, counts)
    return SumTableCollector(context, counts)


class SumTableCollector:
    """Sums the values of each key in a hash table from the C extension.

    Attributes:
        table: the totals that are in memory.
    """

    def __init__(self, context: CollectorContext, counts: bool) -> None:
        self.table = SumTable(counts=counts)
        self.add = self.table.add
        self.add_from = self.table.add_from
        self._context = context
        self._counts = counts

    def add_pair(self, key: Any, value: Any) -> Collector:
        if self.add([(key, value)]) is None:
            return self
        if len(self.table) > CONVERTED_KEYS_MAX:
            self.spill()
        successor = SumDictCollector(self._context, table_to_dict(self.table), self._counts)
        self.table.clear()
        return successor.add_pair(key, value)

    def optimize(self, new_pairs: int) -> Collector:
        return self

    def peek(self) -> tuple[list[Any], list[Any]]:
        return [*table_to_dict(self.table)], []

    def spill(self) -> Collector:
        self._context.spiller.spill(self.table)
        return self

    def finish(self) -> EncodedSegments:
        return _mark_segments_as_sums(self._context.spiller.segments(self.table), self._context)


class SumDictCollector:
    """Sums the values of each key in a dict, which supports any key and ints of any size."""

    def __init__(self, context: CollectorContext, sums: dict[Any, int], counts: bool) -> None:
        assert compiled is not None
        add_pairs = compiled.add_pairs
        add_from = compiled.add_from
        each = 1 if counts else None
        self.add = (lambda pairs: add_pairs(sums, pairs, 1)) if counts else partial(add_pairs, sums)
        self.add_from = lambda pairs: add_from(sums, pairs, each)
        self._context = context
        self._sums = sums
        self._counts = counts
        self._has_plain_keys = True

    def add_pair(self, key: Any, value: Any) -> Collector:
        if self._counts:
            value = 1
        elif type(value) not in _INTS:
            return self._to_groups().add_pair(key, value)
        total = self._sums.get(key)
        if total is None and canonical_form(key) is not key:
            self._has_plain_keys = False
        self._sums[key] = (total or 0) + value
        return self

    def optimize(self, new_pairs: int) -> Collector:
        return self

    def peek(self) -> tuple[list[Any], list[Any]]:
        return [*self._sums], []

    def spill(self) -> Collector:
        self._context.spiller.spill(self._sums, plain=self._has_plain_keys, listed=False)
        return self

    def finish(self) -> EncodedSegments:
        spiller = self._context.spiller
        segments = spiller.segments(self._sums, plain=self._has_plain_keys, listed=False)
        return _mark_segments_as_sums(segments, self._context)

    def _to_groups(self) -> Collector:
        if self._context.combine is None:
            raise RestartNeeded
        if not self._sums:
            return new_combining_collector(self._context)
        if len(self._sums) > CONVERTED_KEYS_MAX:
            self.spill()
        successor = GroupCollector(self._context)
        pairs = Pairs()
        pairs.add(list(self._sums), list(self._sums.values()))
        self._sums.clear()
        successor.extend(pairs)
        return successor


class SumProbe:
    """Buffers the first pairs of a job without a combiner, to check whether its values are ints.

    Tasks with slow records have few pairs, so they never have to map a record twice.

    Args:
        new_other: creates the collector to continue with if some values are not ints.
    """

    def __init__(self, context: CollectorContext, new_other: Callable[[], Collector]) -> None:
        first = GroupCollector(context)
        self.add = first.add
        self.add_from = first.add_from
        self._groups = first.groups
        self._context = context
        self._new_other = new_other

    def add_pair(self, key: Any, value: Any) -> Collector:
        self._groups[key].append(value)
        return self

    def optimize(self, new_pairs: int) -> Collector:
        is_enough = sum(map(len, self._groups.values())) >= PROBED_PAIRS
        return self._choose_collector() if is_enough else self

    def peek(self) -> tuple[list[Any], list[Any]]:
        return [*self._groups], [*chain.from_iterable(self._groups.values())]

    def spill(self) -> Collector:
        return self._choose_collector().spill()

    def finish(self) -> EncodedSegments:
        return self._choose_collector().finish()

    def _choose_collector(self) -> Collector:
        groups = self._groups
        if _INTS.issuperset(map(type, chain.from_iterable(groups.values()))):
            successor = new_sum_collector(self._context)
            for key, values in groups.items():
                successor = successor.add_pair(key, sum(values))
        else:
            successor = self._new_other()
            for key, values in groups.items():
                for value in values:
                    successor = successor.add_pair(key, value)
        groups.clear()
        return successor.optimize(0)


def _mark_segments_as_sums(segments: EncodedSegments, context: CollectorContext) -> EncodedSegments:
    """If the job has no combiner, mark the segments as containing sums instead of raw values."""
    if context.combine is not None:
        return segments
    return ((partition, mark_as_sums(data)) for partition, data in segments)
