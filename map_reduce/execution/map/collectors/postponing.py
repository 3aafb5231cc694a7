"""Lets idle slots share the steps before a user's combiner, without dividing the combiner's input.

A combiner can round floats, so it must get the values that an undivided task would have had. The
parts of a shared task therefore send their values uncombined. The reduce task joins the values of
each split, and calls the combiner before it calls reduce::

    map tasks      split 0: │ a b │ c d │ e │    split 1: │ combine(f g h) │
    reduce task    reduce(combine(a b c d e), combine(f g h))

A task is shared only if its values so far are numbers, strings and tuples of these. Other values
might be large, mutable or not picklable.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import chain, groupby
from typing import Any

from map_reduce.execution.map.collectors.contract import (
    Collector,
    CollectorContext,
    EncodedSegments,
)
from map_reduce.execution.map.collectors.general import (
    PAIRS_PER_SWEEP,
    GroupCollector,
    combiner_failure,
)
from map_reduce.execution.map.shuffle_forecast import estimate_mean_bytes
from map_reduce.execution.shuffle.serialization import pickling_error
from map_reduce.execution.tracking.work_stealing import RecordWindow
from map_reduce.messages.work import MapWork
from map_reduce.reducers.ready_made import MultiValueResult

PAIR_S_MIN = 5e-6
"""Minimum mapping time per pair that justifies sending the pair uncombined."""

SENT_BYTES_MAX = 16 << 20
"""Maximum predicted size of a stage's uncombined values, which a single task might have to hold.

If a part alone turns out to have more, it combines its values after all.
"""

_SCALARS = frozenset((type(None), bool, int, float, complex, str, bytes))

KeyFunction = Callable[[Any, list[Any]], Any]


class Uncombined:
    """The values that a part of a shared split has for one key."""

    def __init__(self, split: int, values: list[Any]) -> None:
        self.split = split
        self.values = values


class PostponingCollector(GroupCollector):
    """Collects pairs like its base class, but does not combine them if the task is shared.

    Args:
        split: the number of the task's split.
        is_fold: whether the combiner folds from the left. Its result is then the same however often
            it runs, so the split can be longer than a sweep.
    """

    def __init__(
        self,
        context: CollectorContext,
        work: MapWork,
        window: RecordWindow,
        split: int,
        *,
        is_fold: bool,
    ) -> None:
        super().__init__(context)
        self._work = work
        self._window = window
        self._split = split
        self._pairs_max = sys.maxsize if is_fold else PAIRS_PER_SWEEP // 2
        self._pairs = 0
        self._is_wanted = self._can_send = self._has_refused = False

    def can_share(self, spent_s: float) -> bool:
        """Return whether sharing is safe and worthwhile. The watcher thread calls this.

        Only the mapping thread can inspect the values, so :meth:`optimize` does that on request.
        """
        self._is_wanted = True
        return self._can_send and spent_s >= self._pairs * PAIR_S_MIN

    def optimize(self, new_pairs: int) -> Collector:
        self._pairs += new_pairs
        if self._is_wanted and self._pairs and not self._has_refused:
            self._is_wanted = False
            self._can_send = self._can_send_values()
            self._has_refused = not self._can_send
        return super().optimize(new_pairs)

    def _can_send_values(self) -> bool:
        records, total = self._window.count_records()
        all_pairs = self._pairs * total / max(1, records)
        _, values = self.peek()
        if all_pairs > self._pairs_max or self._context.spiller.runs.runs or not _are_plain(values):
            return False
        return estimate_mean_bytes(values) * all_pairs * self._work.splits <= SENT_BYTES_MAX

    def finish(self) -> EncodedSegments:
        if self._is_shared and not self._context.spiller.runs.runs:
            _, values = self.peek()
            if estimate_mean_bytes(values) * len(values) <= SENT_BYTES_MAX:
                self._wrap_values()
        return super().finish()

    @property
    def _is_shared(self) -> bool:
        rest = self._window.rest
        return self._work.is_shared or (rest is not None and rest.is_for_idle_slots)

    def _wrap_values(self) -> None:
        for values in filter(None, self.groups.values()):
            # The task was shared for its first values, but later ones can be of any type.
            if _are_plain(values) or not pickling_error(values):
                values[:] = [Uncombined(self._split, values[:])]

    def _combine(self, length_max: int) -> None:
        # A shared task skips the sweeps, but not the combiner's calls that free memory.
        if length_max == 1 or not self._is_shared:
            super()._combine(length_max)


def combine_before(reduce: KeyFunction, combine: KeyFunction) -> KeyFunction:
    """Return a reduce function that first makes the combiner calls that map tasks postponed."""

    def combine_and_reduce(key: Any, values: list[Any]) -> Any:
        # Most keys have few values, for which a plain loop is the fastest check.
        for value in values:
            if type(value) is Uncombined:
                values[:] = _combine_each_split(combine, key, values)
                break
        return reduce(key, values)

    return combine_and_reduce


def _combine_each_split(combine: KeyFunction, key: Any, values: list[Any]) -> list[Any]:
    combined: list[Any] = []
    for split, parts in groupby(values, _find_split):
        if split is None:
            combined += parts
            continue
        own = [*chain.from_iterable(part.values for part in parts)]
        try:
            result = combine(key, own) if len(own) > 1 else own[0]
        except BaseException as error:
            raise combiner_failure(key, error) from error
        combined += result if type(result) is MultiValueResult else [result]
    return combined


def _find_split(value: Any) -> int | None:
    return value.split if type(value) is Uncombined else None


def _are_plain(values: list[Any]) -> bool:
    """Return whether all values are scalars of Python or NumPy, or tuples of these."""
    kinds = {*map(type, values)}
    if tuple in kinds:
        fields = chain.from_iterable(value for value in values if type(value) is tuple)
        kinds = (kinds - {tuple}) | {*map(type, fields)}
    numbers = getattr(sys.modules.get("numpy"), "number", ())
    return all(issubclass(kind, numbers) for kind in kinds - _SCALARS)
