"""Collectors that keep one int for each key, for jobs that add their values up.

A job adds up if its combiner, or without one its reduce function, is ``reducers.sum``,
``reducers.count`` or a user's ``return sum(values)`` (``shipping/functions.py``). Adding each value
at once is faster than collecting lists, and needs far less memory::

    SumTableCollector ──▶ SumDictCollector ──▶ GroupCollector
    plain keys, 64 bits   any key, any int     any value

This is exact only for ints. Sums of floats depend on how they are grouped, and an object's own
``__radd__`` can return anything. So the first other value ends the adding:

- With a combiner, the sums so far are combined values, and the general collector goes on.
- Without one, the job must give what ``sum`` gives for all values in their order. 1e16 + 1 + 1 is
  another float than 1e16 + 2, so the ints are needed again, and the split is restarted. To make
  that rare, :class:`SumProbe` keeps the first pairs as they are.

Without a combiner, other numbers can also come from other map tasks, and only a reduce task sees
that. So the segments say that their ints were added up. If a reduce task finds other numbers beside
them (``shuffle/sources.py``), these map tasks run again and do not add.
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
from map_reduce.execution.shuffle.tables import KEYS_MOVED_MAX, SumTable, table_to_dict
from map_reduce.util.native import compiled

PROBED_PAIRS = 1 << 10
"""How many pairs are kept as they are, before a job without a combiner begins to add."""

_INTS = frozenset((int, bool))


def new_sum_collector(context: CollectorContext, *, counts: bool = False) -> Collector:
    """Return an empty collector of sums. ``counts``: each pair counts 1, whatever its value."""
    if context.sorts:  # a table can only be partitioned by hashes
        return SumDictCollector(context, {}, counts)
    return SumTableCollector(context, counts)


class SumTableCollector:
    """Adds up in a table of the compiled part.

    Attributes:
        table: the sums that are in memory.
    """

    def __init__(self, context: CollectorContext, counts: bool) -> None:
        self.table = SumTable(counts=counts)
        self.add, self.add_from = self.table.add, self.table.add_from
        self._context = context
        self._counts = counts

    def add_pair(self, key: Any, value: Any) -> Collector:
        if self.add([(key, value)]) is None:
            return self
        if len(self.table) > KEYS_MOVED_MAX:
            self.spill()
        successor = SumDictCollector(self._context, table_to_dict(self.table), self._counts)
        self.table.clear()
        return successor.add_pair(key, value)

    def optimize(self, new_pairs: int) -> Collector:
        return self

    def spill(self) -> Collector:
        self._context.spiller.spill(self.table)
        return self

    def finish(self) -> EncodedSegments:
        return _marked(self._context.spiller.segments(self.table), self._context)


class SumDictCollector:
    """Adds up in a dict."""

    def __init__(self, context: CollectorContext, sums: dict[Any, int], counts: bool) -> None:
        assert compiled is not None
        add_pairs, add_from, each = compiled.add_pairs, compiled.add_from, 1 if counts else None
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

    def spill(self) -> Collector:
        self._context.spiller.spill(self._sums, plain=self._has_plain_keys, listed=False)
        return self

    def finish(self) -> EncodedSegments:
        spiller = self._context.spiller
        segments = spiller.segments(self._sums, plain=self._has_plain_keys, listed=False)
        return _marked(segments, self._context)

    def _to_groups(self) -> Collector:
        if self._context.combine is None:
            raise RestartNeeded
        if not self._sums:
            return new_combining_collector(self._context)
        if len(self._sums) > KEYS_MOVED_MAX:
            self.spill()
        successor = GroupCollector(self._context)
        pairs = Pairs()
        pairs.add(list(self._sums), list(self._sums.values()))
        self._sums.clear()
        successor.extend(pairs)
        return successor


class SumProbe:
    """Keeps the first pairs of a job without a combiner, to see whether its values are ints.

    Jobs with slow records have few pairs in a task, so they never map a record twice.

    Args:
        new_other: returns the collector to continue with if there are other values.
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
        return self._decide() if is_enough else self

    def spill(self) -> Collector:
        return self._decide().spill()

    def finish(self) -> EncodedSegments:
        return self._decide().finish()

    def _decide(self) -> Collector:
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


def _marked(segments: EncodedSegments, context: CollectorContext) -> EncodedSegments:
    """Mark segments of sums if no combiner has asked for the adding."""
    if context.combine is not None:
        return segments
    return ((partition, mark_as_sums(data)) for partition, data in segments)
