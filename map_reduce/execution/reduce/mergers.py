"""Groups the segments of a partition faster if its pairs are plain."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from itertools import accumulate, chain, pairwise
from typing import Any

from map_reduce.execution.functions import (
    LoadedFunctions,
    format_of,
    reduces_by_adding,
)
from map_reduce.execution.reduce.overflow import RANGE_LEVELS_MAX, Overflow
from map_reduce.execution.reduce.reducer import NOTHING, ReduceSide
from map_reduce.execution.shuffle.keys import Groups
from map_reduce.execution.shuffle.pairs import (
    KEYS_SHARE_MIN,
    NotInOrder,
    Pairs,
    are_mostly_different,
    grouped,
)
from map_reduce.execution.shuffle.ranges import sorted_keys
from map_reduce.execution.shuffle.segments import Header, Segment
from map_reduce.execution.shuffle.tables import (
    KEYS_AT_A_TIME,
    VALUES_AT_A_TIME,
    PackedPairs,
    Totals,
)
from map_reduce.util.native import compiled

VALUES_UNWRITTEN_MAX = 1 << 17
"""After so many values the results are written: they can be as long, and are still in the cache."""


class PairReduceSide(ReduceSide):
    """A ReduceSide that sorts packed pairs, or lists of pairs if the job sorts and the keys allow
    it."""

    def _group(
        self,
        segments: Iterator[tuple[int, Segment]],
        level: int,
        before: int,
        to: int | None = None,
        carried: Mapping[Any, Any] = NOTHING,
    ) -> None:
        if not carried and compiled is not None:
            left = self._group_packed(segments, before, to)
            if left is None:
                return
            segments = left
        if carried or level >= RANGE_LEVELS_MAX or not self._functions.sorts:
            super()._group(segments, level, before, to, carried)
            return
        with closing(self._overflow(level, merges=True)) as overflow:
            pairs, rest = self._gather_pairs(segments, overflow)
            if pairs is not None and not overflow.has_runs:
                self._reduce_pairs(pairs, before, self.bytes_in if to is None else to)
                return
            groups = Groups()
            if pairs is not None:
                overflow.run_in_order(pairs)
            else:
                self._gather(rest, groups, overflow)
            self._reduce_gathered(groups, overflow, before, to)

    def _group_packed(
        self, segments: Iterator[tuple[int, Segment]], before: int, to: int | None
    ) -> Iterator[tuple[int, Segment]] | None:
        """Reduce segments of packed pairs that fit in memory.

        Returns None, or all segments if they must be reduced in another way.
        """
        pairs = PackedPairs()
        held: list[tuple[int, Segment]] = []  # the same segments, in case they are returned
        for following in segments:
            held.append(following)
            held_bytes, segment = following
            if not pairs.take(segment) or (
                self._gauge.is_filled(held_bytes) and not self._is_eased_by_results()
            ):
                pairs.clear()
                return chain(_taken(held), segments)
        groups = pairs.grouped(in_order=self._functions.sorts)
        if groups is None:
            pairs.clear()
            return _taken(held)
        held.clear()
        to = self.bytes_in if to is None else to
        values = 0  # of keys that have many
        for total, done, keys, lists in groups:
            bounds = (before + (to - before) * at // total for at in (done, done + len(keys)))
            self._reduce_some(keys, lists, *bounds)
            del lists
            self._count_reduced(len(keys))
            values += VALUES_AT_A_TIME if len(keys) < KEYS_AT_A_TIME else 0
            if values >= VALUES_UNWRITTEN_MAX:
                self.results.flush()
                values = 0
        return None

    def _gather_pairs(
        self, segments: Iterator[tuple[int, Segment]], overflow: Overflow
    ) -> tuple[Pairs | None, Iterator[tuple[int, Segment]]]:
        """Collect the pairs of the segments, on disk if they do not fit in memory.

        Returns:
            The pairs in memory, sorted; or None, and the segments, which must be grouped.
        """
        pairs = Pairs()
        held: list[tuple[int, Segment]] = []  # the same segments, to pass on
        for following in segments:
            held.append(following)
            held_bytes, segment = following
            fit = _is_of_different_keys(segment) and pairs.take(segment)
            filled = self._gauge.is_filled(held_bytes)
            if fit and filled and not self._is_eased_by_results():
                different = are_mostly_different(pairs.keys)
                fit = _are_sorted(pairs)
                if fit:
                    held.clear()
                    overflow.run_in_order(pairs)
                    if not different:
                        return None, segments
            if not fit:
                return None, chain(_taken(held), segments)
        if are_mostly_different(pairs.keys) and _are_sorted(pairs):
            return pairs, segments
        return None, _taken(held)

    def _reduce_pairs(self, pairs: Pairs, bytes_before: int, bytes_to: int) -> None:
        keys, counts = grouped(pairs.keys)
        values = pairs.values
        if len(keys) == len(values):
            lists = [[value] for value in values]
        else:
            ends = accumulate(counts, initial=0)
            lists = [values[first:last] for first, last in pairwise(ends)]
        pairs.clear()
        del values  # frees each list once it is reduced
        self._reduce_all(keys, lists, bytes_before, bytes_to)


def _is_of_different_keys(segment: Segment) -> bool:
    return segment.counts is None or len(segment.keys) >= KEYS_SHARE_MIN * len(segment.values)


def _are_sorted(pairs: Pairs) -> bool:
    """Sort the pairs. Returns False if their keys cannot be compared."""
    try:
        pairs.sort()
    except NotInOrder:
        return False
    return True


def _taken(held: list[tuple[int, Segment]]) -> Iterator[tuple[int, Segment]]:
    """Yield the segments in turn, and free each."""
    held.reverse()
    while held:
        yield held.pop()


PICKLED_MIN = 1 << 10
"""Fewer results are better stored together with those of other partitions."""


class SumReduceSide(PairReduceSide):
    """A ReduceSide that keeps one int for each key, as long as all values are ints."""

    _may_add = False
    """Whether a combiner has added, or the partition has sums and therefore only ints."""

    def add(self, segments: Iterable[tuple[Header, Segment, str]]) -> None:
        self._may_add = self._functions.combine is not None
        super().add(self._noted(segments))

    def _noted(
        self, segments: Iterable[tuple[Header, Segment, str]]
    ) -> Iterator[tuple[Header, Segment, str]]:
        for header, segment, source in segments:
            self._may_add = self._may_add or header.added
            yield header, segment, source

    def _group(
        self,
        segments: Iterator[tuple[int, Segment]],
        level: int,
        before: int,
        to: int | None = None,
        carried: Mapping[Any, Any] = NOTHING,
    ) -> None:
        totals = Totals(tabled=not self._functions.sorts)
        while not (carried or self._note is not None):
            following = next(segments, None)
            if following is None:
                if self._ends_with(totals, before, self.bytes_in if to is None else to):
                    return
                break
            held_bytes, segment = following
            left = totals.add(segment) if self._may_add else segment
            if left is not None:
                segments = chain(((held_bytes, left),), segments)
                break
            if self._gauge.is_filled(held_bytes):
                break
        super()._group(chain(totals.segments(), segments), level, before, to, carried)

    def _ends_with(self, totals: Totals, before: int, to: int) -> bool:
        """Make results of a whole partition's sums. False if the ordinary way has to do it."""
        if format_of(self._functions.reduce) is not None:
            return False
        self.keys += len(totals)
        if totals.table is not None and len(totals) >= PICKLED_MIN:
            self.results.add_pickled(totals.table.results())
            return True
        sums = totals.as_dict()
        keys = sorted_keys(sums) if self._functions.sorts else sums
        self.results.keys.extend(keys)
        self.results.values.extend(map(sums.__getitem__, keys))
        self.results.settle()
        return True


def adds_totals(functions: LoadedFunctions) -> bool:
    """Whether a reduce task should add up what the combiner has added. Only a table pays."""
    return compiled is not None and reduces_by_adding(functions.combine)


class TotalsReduceSide(SumReduceSide):
    """A SumReduceSide for jobs in which only the combiner adds up: reduce gets each key's sum."""

    def _ends_with(self, totals: Totals, before: int, to: int) -> bool:
        if self._functions.sorts:
            return False
        total, done = len(totals), 0
        for _, segment in totals.segments():
            keys, _, sums = segment.lists
            for first in range(0, len(keys), KEYS_AT_A_TIME):  # lists take more room than sums
                some = slice(first, first + KEYS_AT_A_TIME)
                lists = [[one] for one in sums[some]]
                bounds = (before + (to - before) * at // total for at in (done, done + len(lists)))
                self._reduce_all(keys[some], lists, *bounds)
                done += len(lists)
        return True
