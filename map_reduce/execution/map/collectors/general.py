"""The general collector: a dict with a list of values for each key.

It accepts every usable key, finds an unusable one at once, and needs no compiled code. It is also
the only collector that calls a combiner. That happens in *sweeps* over all keys, which are so rare
that their cost does not matter.

If there are few keys, the combiner also takes the latest values much sooner, while they are still
in the processor's cache. Its results are *set aside* until the next sweep, so that no value is
combined again and again. If they are hardly smaller than the values, it waits longer the next time.
No rule depends on the clock, because a combiner that rounds must give the same results in each run.
"""

from __future__ import annotations

from functools import partial
from itertools import chain
from typing import Any

from map_reduce.errors import CombineError
from map_reduce.execution.error_text import describe_key
from map_reduce.execution.failures import RecordLocation, UserCodeFailure
from map_reduce.execution.map.collectors.contract import (
    AddIterator,
    AddList,
    Collector,
    CollectorContext,
    EncodedSegments,
    refuse_iterator,
    refuse_list,
)
from map_reduce.execution.map.unfinished import take_from_groups
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.pairs import Pairs
from map_reduce.execution.shuffle.values_in_use import count_objects
from map_reduce.reducers.ready_made import SeveralValues
from map_reduce.util.native import compiled

PAIRS_PER_SWEEP = 1 << 18
"""How many pairs come between two sweeps of the combiner; more if there are many keys."""

UNCOMBINED_VALUES_MAX = 16
"""A sweep combines the values of a key if it has more than these."""

EARLY_PAIRS_MIN, EARLY_PAIRS_PER_KEY = 1 << 11, 1 << 6
"""How many pairs are worth combining between two sweeps, in all and for the average key."""


def can_combine_early(pairs: int, keys: int) -> bool:
    """Whether so many pairs are worth combining before a sweep."""
    return pairs >= max(EARLY_PAIRS_MIN, EARLY_PAIRS_PER_KEY * keys)


class GroupCollector:
    """Collects pairs in :class:`Groups`."""

    def __init__(self, context: CollectorContext) -> None:
        self.groups = Groups()
        self.add: AddList = refuse_list
        self.add_from: AddIterator = refuse_iterator
        if compiled is not None:
            self.add_from = partial(compiled.append_from, self.groups)
            if context.combine is None:  # sweeps need the number of pairs, which add leaves out
                self.add = partial(compiled.append_pairs, self.groups)
        self._context = context
        self._pairs_since_sweep = 0
        self._left_by_sweep = 0  # unfinished values
        self._combined_pairs = 0  # of those since the sweep
        self._patience = 1  # early combining waits for so many times the usual number of pairs
        self._aside: list[tuple[list[Any], list[Any]]] = []  # a key's list, and its earlier values

    def add_pair(self, key: Any, value: Any) -> Collector:
        self.groups[key].append(value)
        return self

    def extend(self, pairs: Pairs) -> None:
        """Add all these pairs. Raises as :meth:`add_pair`."""
        groups = self.groups
        for key, value in zip(pairs.keys, pairs.values, strict=True):
            groups[key].append(value)

    def optimize(self, new_pairs: int) -> Collector:
        if self._context.combine is None:
            return self
        self._pairs_since_sweep += new_pairs
        keys, latest = len(self.groups), self._pairs_since_sweep - self._combined_pairs
        if self._pairs_since_sweep >= max(PAIRS_PER_SWEEP, 4 * keys, self._left_by_sweep):
            self._sweep()
        elif can_combine_early(latest // self._patience, keys):
            self._combine_early(latest)
        return self

    def spill(self) -> Collector:
        """Write the groups to disk, unless combining frees enough memory. Values that map can still
        change stay in memory if that is possible."""
        spiller = self._context.spiller
        self._put_back()
        unfinished, can_stay = take_from_groups(self.groups)
        if not can_stay:
            self.extend(unfinished)
        self._combine(1)
        if not (can_stay and self._context.combine is not None and spiller.gauge.has_room_again()):
            spiller.spill(self.groups, plain=not self.groups.irregular)
        if can_stay:
            self.extend(unfinished)
        else:
            self._context.changes.watch(unfinished.values)
        return self

    def finish(self) -> EncodedSegments:
        # A user's combiner gets its own results only in a sweep or a spill. So one that cannot take
        # them, such as ``len``, is still right in a small task.
        if self._context.may_skip_combiner:
            self._put_back()
        self._combine(1)
        self._put_back()
        return self._context.spiller.segments(self.groups, plain=not self.groups.irregular)

    def _sweep(self) -> None:
        self._put_back()
        unfinished = take_from_groups(self.groups).pairs
        combined = self._combine(UNCOMBINED_VALUES_MAX)
        if can_combine_early(self._pairs_since_sweep, len(self.groups)):
            self._set_aside(combined)
        self.extend(unfinished)
        self._pairs_since_sweep, self._combined_pairs, self._left_by_sweep = 0, 0, len(unfinished)

    def _combine_early(self, pairs: int) -> None:
        """Combine the latest values that map cannot change, and set the results aside."""
        unfinished = take_from_groups(self.groups, keeps_keys=True).pairs
        combined = self._combine(UNCOMBINED_VALUES_MAX)
        left = count_objects([*chain.from_iterable(combined)], pairs)
        self._set_aside(combined)
        self.extend(unfinished)
        self._combined_pairs = self._pairs_since_sweep
        if 2 * (left + sum(map(len, self.groups.values()))) > pairs:
            self._patience *= 2

    def _set_aside(self, lists: list[list[Any]]) -> None:
        for values in lists:
            self._aside.append((values, values[:]))
            values.clear()

    def _put_back(self) -> None:
        while self._aside:
            values, earlier = self._aside.pop()
            values[:0] = earlier

    def _combine(self, length_max: int) -> list[list[Any]]:
        """Put the combiner's result in each list with more than ``length_max`` values, in place of
        these. Return those lists."""
        combine, changed = self._context.combine, list[list[Any]]()
        if combine is None:
            return changed
        for key, values in self.groups.items():
            if len(values) > length_max:
                try:
                    combined = combine(key, values[:])
                    values[:] = combined if type(combined) is SeveralValues else [combined]
                    changed.append(values)
                except BaseException as error:
                    failure = _combiner_failure(key, error)
                    is_fatal = failure.is_out_of_memory or failure.affects_whole_job
                    if is_fatal or not self._context.survives_combiner:
                        raise failure from error
        return changed


def _combiner_failure(key: Any, error: BaseException) -> UserCodeFailure:
    """Describe an error of the combiner. Its values come from many records, so none is named."""
    where = describe_key(key)
    location = RecordLocation("combine", -1, where, "")
    return UserCodeFailure(
        CombineError, f"in combine, for {where}", original=error, location=location
    )
