"""Tracks how far a group's batches have succeeded, so that a search does not run them again.

A record with many items spans several batches, so a group (``single_pass.py``) can too::

    records      │ Q             │ R                          │
    batches      │ ok  │ ok  │ ok    │ ok  │ ok  │ failed │
    checkpoints           previous  first       last

A *checkpoint* is a moment inside a record at which no batched step holds an item. After a failure,
the records before R are known to be good. R is mapped again without its finished items, whose
stored results are kept or discarded with it.

The batch that ends at ``first`` mixes R with earlier records, and its results cannot be traced to
them. If it has results, it must therefore run again too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.operations.record_steps import ItemGate, MapSections


class Checkpoint(NamedTuple):
    """The state of a group after a batch.

    Attributes:
        record: the number of the record that filled the batch.
        items: the number of that record's items that have finished.
        items_in: the number of the group's items that have finished.
        results: the number of the group's results.
        reports: the number of the group's waiting reports.
        head_counters: the user's counters before the record, without ``batch_counters``.
        batch_counters: the amounts that the group's batched steps have added to the counters.
        items_out: the item counts of all steps.
    """

    record: int
    items: int
    items_in: int
    results: int
    reports: int
    head_counters: Counter[str]
    batch_counters: Counter[str]
    items_out: list[int]


class FinishedItems(NamedTuple):
    """The indexes of a record's items whose batches have succeeded, and these batches' output."""

    indexes: range
    results: list[Any]
    counters: Counter[str]


_NOTHING = FinishedItems(range(0), [], Counter())


class Checkpoints:
    """The checkpoints of a group that a search needs. The module's docstring shows them."""

    def __init__(self, start: Checkpoint) -> None:
        self.start = self.previous = self.first = self.last = start

    def add(self, checkpoint: Checkpoint) -> None:
        if self.last is self.start or self.last.record != checkpoint.record:
            self.previous = self.last
            self.first = checkpoint
        self.last = checkpoint._replace(head_counters=self.first.head_counters)

    def plan_search(self, results: list[Any]) -> tuple[Checkpoint, dict[int, FinishedItems]]:
        """Return the checkpoint up to which the output is final, and the finished items by record.

        The search starts at that checkpoint's record.
        """
        first = self.first
        last = self.last
        if last is self.start:
            return last, {}
        finished = {}
        indexes = range(last.items)
        if first.items_in == first.items:
            # All batches so far belong to one record.
            final = since = self.start
        elif first.results == self.previous.results:
            final = since = first
        else:
            final = self.previous
            since = first
            indexes = range(first.items, last.items)
            if final is not self.start:
                finished[final.record] = FinishedItems(range(final.items), [], Counter())
        counters = subtract(last.batch_counters, since.batch_counters)
        own_results = results[since.results : last.results]
        finished[last.record] = FinishedItems(indexes, own_results, counters)
        return final, finished


def subtract(counters: dict[str, int], earlier: dict[str, int]) -> Counter[str]:
    """Return the differences of the counters that are new or have changed. They can be negative."""
    changed = (name for name, amount in counters.items() if amount != earlier.get(name))
    return Counter({name: counters[name] - earlier.get(name, 0) for name in changed})


class ResumingHead:
    """Wraps the head of unbatched steps, and omits the items whose batches have succeeded.

    Attributes:
        completed: the numbers of the records that were mapped without an error.
    """

    def __init__(
        self,
        steps: MapSections,
        cursor: SplitCursor,
        finished: dict[int, FinishedItems],
        counters: dict[str, int],
    ) -> None:
        self.completed: set[int] = set()
        self._steps = steps
        self._cursor = cursor
        self._finished = finished
        self._counters = counters

    def __call__(self, inputs: Iterable[Any]) -> Iterator[Any]:
        steps = self._steps
        assert steps.gate is not None
        for given in inputs:
            number = self._cursor.number
            finished = self._finished.get(number, _NOTHING)
            # A skip boundary delays results, so stored ones cannot be inserted among them in order.
            if finished.indexes.start and steps.skipper is not None:
                finished = _NOTHING
            for name, amount in finished.counters.items():
                self._counters[name] = self._counters.get(name, 0) + amount
            # The first pass has already counted the items that the record sends to the batches.
            counts = [count for count in steps.counts if count not in steps.gate.later_counts]
            counted = [(count, count.items_out) for count in counts]
            try:
                with steps.gate.omitting(finished.indexes):
                    yield from _insert(finished.results, steps.head([given]), steps.gate)
            finally:
                for count, items_out in counted:
                    count.items_out = items_out
            self.completed.add(number)


def _insert(stored: list[Any], results: Iterable[Any], gate: ItemGate) -> Iterator[Any]:
    """Yield a record's results, with the stored ones at the position of the omitted items."""
    for result in results:
        if stored and gate.has_reached_omitted():
            yield from stored
            stored = []
        yield result
    yield from stored
