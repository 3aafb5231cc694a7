"""Searches a failed group of records (``single_pass.py``) for the bad ones.

The results and counts since the group's last checkpoint are discarded (``checkpoints.py``). The
records from there on are then reread and mapped in smaller parts. A task's first search tries
*units* of records, which end with the record that fills a batch, and maps only the failed units one
item at a time. After that, each group is a single unit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any, NamedTuple, Protocol

from map_reduce.execution.failures import ItemsAlreadyEmitted, UserCodeFailure
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.operations.batch_history import BatchHistory, warn_of_repeats
from map_reduce.execution.operations.record_steps import MapSections
from map_reduce.execution.skipping.checkpoints import Checkpoint, Checkpoints, FinishedItems
from map_reduce.execution.skipping.good_records import ItemLists, SkipContext, SkipReport


class RecordMapper(Protocol):
    """Maps records, and yields the results of the good ones."""

    def map(self, cursor: SplitCursor, keys: Iterator[Any], records: Iterator[Any]) -> ItemLists:
        """Map the cursor's batch of records."""

    def remap(self, records: range) -> ItemLists:
        """Reread records and map them."""

    def resume(self, records: range, finished: FinishedItems) -> ItemLists:
        """Remap records without the first record's finished items."""


MapperFactory = Callable[[MapSections, SkipContext], RecordMapper]


class FailedGroup(NamedTuple):
    """The state of a group in which a batched step has failed.

    Attributes:
        records: the numbers of the group's records.
        unit_stops: for each finished unit, the number of the record that follows it.
        has_several_units: whether to try whole units before mapping items one at a time.
        results: the buffered results of the batched steps.
        reports: the bad-record reports that have not been delivered yet.
    """

    records: range
    unit_stops: list[int]
    has_several_units: bool
    checkpoints: Checkpoints
    results: list[Any]
    reports: list[SkipReport]
    failure: UserCodeFailure


class GroupSearch:
    """Searches the failed groups of one mapper.

    Args:
        new_unit_mapper: creates a mapper that ends a group after each unit.
        new_unbatched_mapper: creates a mapper for steps that take one item at a time.
    """

    def __init__(
        self,
        steps: MapSections,
        context: SkipContext,
        history: BatchHistory,
        *,
        new_unit_mapper: MapperFactory,
        new_unbatched_mapper: MapperFactory,
    ) -> None:
        self._steps = steps
        self._context = context
        self._bad_records = context.bad_records
        self._history = history
        self._new_unit_mapper = new_unit_mapper
        self._new_unbatched_mapper = new_unbatched_mapper
        # The search's reports, while they have to wait for the reports of earlier records.
        self._deferred: list[SkipReport] | None = None
        self._failed_records = set() if context.failed_records is None else context.failed_records

    @cached_property
    def unbatched_mapper(self) -> RecordMapper:
        """The mapper that passes one item at a time to the batched steps."""
        return self._new_unbatched_mapper(self._unbatched_steps, self._search_context)

    @cached_property
    def _unit_mapper(self) -> RecordMapper:
        return self._new_unit_mapper(self._steps, self._search_context)

    @cached_property
    def _unbatched_steps(self) -> MapSections:
        return self._context.begin_unbatched()

    @cached_property
    def _search_context(self) -> SkipContext:
        return self._context._replace(
            is_narrow=False, deliver=self._deliver_or_defer, failed_records=self._failed_records
        )

    def run(self, group: FailedGroup) -> ItemLists:
        """Yield the results of a failed group's good records, and deliver its reports in order."""
        # Another worker maps released records from their first item, so their results must go.
        if self._bad_records.released_from <= group.checkpoints.last.record:
            group = group._replace(checkpoints=Checkpoints(group.checkpoints.start))
        checkpoints = group.checkpoints
        mapper = self._unit_mapper if group.has_several_units else self.unbatched_mapper
        self._roll_back(checkpoints)
        if not checkpoints.has_shared_output:
            self._deliver(group.reports[: checkpoints.first.reports])
        yield group.results[: checkpoints.final.results]
        with self._bad_records.remapping_earlier_records(), self._limiting_read_ahead(group):
            start = group.records.start
            if checkpoints.last is not checkpoints.start:
                yield from self._resume_last_record(group, mapper)
                start = checkpoints.last.record + 1
            # Keep the boundaries of the units, so that as few items as possible are mapped singly.
            next_unit = next((stop for stop in group.unit_stops if stop >= start), start)
            for end in (next_unit, group.records.stop):
                stop = int(min(end, self._bad_records.released_from))
                yield from mapper.remap(range(start, stop))
                start = end
        if not self._bad_records.is_looking_back:
            self._failed_records.clear()
            if self._steps.written is not None:
                self._steps.written.end_search()

    @contextmanager
    def _limiting_read_ahead(self, group: FailedGroup) -> Iterator[None]:
        """Keep the steps after a generator from running for the items that follow a bad item.

        This does not apply if a record has failed before the batched steps. Reading ahead then
        keeps that record's first items from being passed to a step that can write them.
        """
        has_head_failure = len(group.reports) > group.checkpoints.last.reports
        if group.has_several_units or has_head_failure:
            yield
            return
        gate = self._unbatched_steps.gate
        assert gate is not None
        gate.wants_single_items = True
        try:
            yield
        finally:
            gate.wants_single_items = False

    def _roll_back(self, checkpoints: Checkpoints) -> None:
        """Discard the batched steps' state since the last checkpoint."""
        for batcher in self._steps.batchers:
            batcher.get_held().clear()
        self._restore_item_counts(checkpoints.last.items_out)
        self._restore_counters(checkpoints.first, checkpoints.final)
        repeated = self._history.list_steps_since(checkpoints.last.batches)
        if (written := self._steps.written) is not None:
            repeated = [label for label in repeated if not written.can_omit(label)]
            written.roll_back()
        warn_of_repeats(repeated)

    def _resume_last_record(self, group: FailedGroup, mapper: RecordMapper) -> ItemLists:
        """Map the unfinished items of the last checkpoint's record, and yield its results."""
        checkpoints = group.checkpoints
        number = checkpoints.last.record
        finished = checkpoints.get_finished_items(group.results)
        record = range(number, number + 1)
        if not checkpoints.has_shared_output:
            yield from mapper.resume(record, finished)
            return
        # Results of other records must not make this record's buffer overflow. But a skip boundary
        # has to see the stored results, to decide whether the record keeps its good items.
        withheld: list[Any] = []
        if self._unbatched_steps.skipper is None:
            withheld = finished.results
            finished = finished._replace(results=[])
        # If the record is bad, its report and its defaults must follow the earlier records.
        reports: list[SkipReport] = []
        defaults: list[Any] = []
        self._deferred = reports
        for results in mapper.resume(record, finished):
            if number in self._failed_records:
                defaults += results
            elif results:
                yield withheld + results
                withheld = []
        self._deferred = None
        if self._is_kept(number):
            yield withheld
            self._deliver(group.reports[: checkpoints.first.reports])
        else:
            yield from self._recompute_shared_results(group)
        self._deliver(reports)
        yield defaults

    def _recompute_shared_results(self, group: FailedGroup) -> ItemLists:
        """Remap the items that have shared their batches with the first items of a bad record."""
        checkpoints = group.checkpoints
        previous = checkpoints.previous
        records = range(previous.record, checkpoints.last.record)
        warn_of_repeats(checkpoints.first.batches - previous.batches)
        self._restore_counters(previous, previous)
        self._deliver(group.reports[: previous.reports])
        counted = [count.items_out for count in self._steps.counts]
        if previous is checkpoints.start:
            yield from self._unit_mapper.remap(records)
        else:
            finished = FinishedItems(previous.items, [], Counter())
            yield from self._unit_mapper.resume(records, finished)
            # The results of this record's earlier batches can no longer be discarded.
            if not self._is_kept(previous.record):
                raise ItemsAlreadyEmitted(group.failure)
        # The first pass has already counted these items.
        self._restore_item_counts(counted)

    def _is_kept(self, number: int) -> bool:
        """Return whether a record that the search has mapped was neither skipped nor released."""
        return number not in self._failed_records and number < self._bad_records.released_from

    def _restore_item_counts(self, counted: list[int]) -> None:
        for count, items_out in zip(self._steps.counts, counted, strict=True):
            count.items_out = items_out

    def _restore_counters(self, of_head: Checkpoint, of_batches: Checkpoint) -> None:
        counters = of_head.head_counters.copy()
        counters.update(of_batches.batch_counters)
        self._bad_records.restore_counters(counters)

    def _deliver(self, reports: Iterable[SkipReport]) -> None:
        for report in reports:
            self._context.deliver(report)

    def _deliver_or_defer(self, report: SkipReport) -> None:
        if self._deferred is None:
            self._context.deliver(report)
        else:
            self._deferred.append(report)
