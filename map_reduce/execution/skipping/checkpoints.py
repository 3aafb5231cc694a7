"""Tracks how far a group's batches have succeeded, so that a search does not run them again.

A record with many items spans several batches, so a group (``single_pass.py``) can too::

    records      │ Q             │ R                          │
    batches      │ ok  │ ok  │ ok    │ ok  │ ok  │ failed │
    checkpoints           previous  first       last

A *checkpoint* is a moment inside a record at which no batched step holds an item. After a failure,
the records before R are known to be good. R is mapped again without its finished items, whose
stored results are kept or discarded with it.

The batch that ends at ``first`` mixes R with earlier records, and its results and counts cannot be
traced to them. They are stored with R's. If there are any, and R is bad, the earlier records' items
of that batch must therefore run again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from map_reduce.execution.operations.record_steps import MapSections
from map_reduce.execution.step_failures import StepLabel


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
        batches: the number of successful batches of each step.
    """

    record: int
    items: int
    items_in: int
    results: int
    reports: int
    head_counters: Counter[str]
    batch_counters: Counter[str]
    items_out: list[int]
    batches: Counter[StepLabel]


class FinishedItems(NamedTuple):
    """The number of a record's first items whose batches have succeeded, and their output."""

    length: int
    results: list[Any]
    counters: Counter[str]


class Checkpoints:
    """The checkpoints of a group that a search needs. The module's docstring shows them."""

    def __init__(self, start: Checkpoint) -> None:
        self.start = self.previous = self.first = self.last = start

    def add(self, checkpoint: Checkpoint) -> None:
        if self.last is self.start or self.last.record != checkpoint.record:
            self.previous = self.last
            self.first = checkpoint
        self.last = checkpoint._replace(head_counters=self.first.head_counters)

    @property
    def _is_mixed(self) -> bool:
        """Whether the batches that end at ``first`` hold items of earlier records."""
        return self.first.items_in - self.previous.items_in > self.first.items

    @property
    def has_shared_output(self) -> bool:
        """Whether some results or counts can belong to either the last record or earlier ones."""
        has_results = self.first.results > self.previous.results
        has_counts = self.first.batch_counters != self.previous.batch_counters
        return self._is_mixed and (has_results or has_counts)

    @property
    def final(self) -> Checkpoint:
        """The checkpoint up to which the batches' output stays, even if the last record is bad."""
        return self.first if self._is_mixed and not self.has_shared_output else self.previous

    def get_finished_items(self, results: list[Any]) -> FinishedItems:
        """Return the last record's finished items, with the output that depends on that record."""
        counters = subtract(self.last.batch_counters, self.final.batch_counters)
        own_results = results[self.final.results : self.last.results]
        return FinishedItems(self.last.items, own_results, counters)


def subtract(counters: dict[str, int], earlier: dict[str, int]) -> Counter[str]:
    """Return the differences of the counters that are new or have changed. They can be negative."""
    changed = (name for name, amount in counters.items() if amount != earlier.get(name))
    return Counter({name: counters[name] - earlier.get(name, 0) for name in changed})


def add_counters(counters: dict[str, int], amounts: dict[str, int]) -> None:
    """Add amounts to the user's counters."""
    for name, amount in amounts.items():
        counters[name] = counters.get(name, 0) + amount


def resume_record(
    steps: MapSections, finished: FinishedItems, counters: dict[str, int], inputs: Iterable[Any]
) -> Iterator[Any]:
    """Map one record with unbatched steps, and use the stored output of its finished items."""
    assert steps.gate is not None
    for given in inputs:
        add_counters(counters, finished.counters)
        yield from finished.results
        # The first pass has already counted the items that the record sends to the batches.
        counts = [count for count in steps.counts if count not in steps.gate.later_counts]
        counted = [(count, count.items_out) for count in counts]
        try:
            with steps.gate.omitting(finished.length):
                yield from steps.head([given])
        finally:
            for count, items_out in counted:
                count.items_out = items_out
