"""Maps the records of a split in one pass, and discards all output of the bad records.

The head emits only the items of good records (``good_records.py``), so batches stay full. However,
an error in or after a batched step does not identify a record. So the results of the batched steps
are buffered until no batcher holds an item. The records since the last such moment form a *group*,
which is usually one batch. If a batched step raises, the results and counts since the group's last
checkpoint are discarded (``checkpoints.py``). The records from there on are then reread and
searched: batch by batch if there are several, and then one by one.

If a group crashes the process, the node restarts the attempt (``workers/crashes.py``). From that
group on, the records are mapped one by one, so that the next crash identifies the bad record.
"""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from functools import cached_property, partial
from itertools import chain, islice
from traceback import clear_frames
from typing import Any

from map_reduce.counters import TaskFunction
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.failures import ItemsAlreadyEmitted, RecordLocation, UserCodeFailure
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.operations.chunk_size import (
    ITEMS_AT_A_TIME,
    ITEMS_AT_FIRST,
    choose_length,
)
from map_reduce.execution.operations.record_steps import MapSections
from map_reduce.execution.skipping.buffer_limit import BufferLimit
from map_reduce.execution.skipping.checkpoints import (
    Checkpoint,
    Checkpoints,
    FinishedItems,
    ResumingHead,
    subtract,
)
from map_reduce.execution.skipping.good_records import (
    GoodRecords,
    ItemLists,
    SkipContext,
    SkipReport,
)
from map_reduce.execution.skipping.policy import CheckLevel
from map_reduce.execution.skipping.rereading import Rereader
from map_reduce.execution.step_failures import StepFailure
from map_reduce.execution.tracking.progress import BATCH_PHASE
from map_reduce.execution.user_code.map_errors import map_failure

WAITING_REPORTS_MAX = 100
"""Maximum number of bad-record reports to defer until their group ends, to preserve order."""


def skip_bad_records(steps: MapSections, cursor: SplitCursor, context: SkipContext) -> TaskFunction:
    """Return the map function for a task that skips bad records.

    Callers should pass records to the result's ``stream``, instead of mapping them one by one.
    """
    kind = _UnbatchedMapper if steps.batched is None else _BatchedMapper
    source = kind(steps, context)
    rest = steps.rest or iter

    def stream(keys: Iterator[Any], records: Iterator[Any]) -> Iterator[Any]:
        return rest(chain.from_iterable(source.map(cursor, keys, records)))

    def end() -> Iterator[Any]:
        yield from rest(chain.from_iterable(source.finish(cursor)))
        yield from steps.end()

    return TaskFunction(lambda key, record: stream(iter([key]), iter([record])), end, stream)


class _UnbatchedMapper:
    """Produces the results of the good records, for a map function that has no batched steps."""

    def __init__(self, steps: MapSections, context: SkipContext) -> None:
        self._context = context
        self._good = GoodRecords(steps, context, self._report)

    def map(self, cursor: SplitCursor, keys: Iterator[Any], records: Iterator[Any]) -> ItemLists:
        """Map the cursor's batch of records, and yield the results known to be good."""
        inputs = self._good.inputs(cursor, keys, records)
        while not (self._must_stop(cursor) or self._is_released(cursor)):
            yield from self._advance(cursor, inputs)
            self._context.tracker.is_alive |= self._context.bad_records.is_looking_back
            if self._good.is_exhausted:
                return

    def finish(self, cursor: SplitCursor) -> ItemLists:
        """Yield the results that are still buffered after the last record."""
        yield from ()

    def _must_stop(self, cursor: SplitCursor) -> bool:
        return False

    def _is_released(self, cursor: SplitCursor) -> bool:
        first = self._context.bad_records.released_from
        return first < math.inf and cursor.number + 1 >= first

    def _advance(self, cursor: SplitCursor, inputs: Iterator[Any]) -> ItemLists:
        return self._good.take(cursor, inputs, None)

    def _report(self, report: SkipReport) -> None:
        report()


class _BatchedMapper(_UnbatchedMapper):
    """Produces the results of the good records group by group, for a function with batched steps.

    Args:
        ends_groups: whether to end a group as soon as it has filled one batch, even if that leaves
            other batches incomplete.
    """

    def __init__(self, steps: MapSections, context: SkipContext, ends_groups: bool = False) -> None:
        super().__init__(steps, context)
        self._steps = steps
        self._bad_records = context.bad_records
        self._ends_groups = ends_groups or context.bad_records.caution > CheckLevel.NONE
        self._reports: list[SkipReport] = []
        # The numbers of the records in the current group.
        self._group: range | None = None

    @cached_property
    def _create_rereader(self) -> Rereader:
        return self._context.new_rereader()

    @cached_property
    def _unbatched_steps(self) -> MapSections:
        return self._context.begin_unbatched()

    @cached_property
    def _unbatched_mapper(self) -> _UnbatchedMapper:
        return _UnbatchedMapper(self._unbatched_steps, self._context._replace(is_narrow=False))

    def map(self, cursor: SplitCursor, keys: Iterator[Any], records: Iterator[Any]) -> ItemLists:
        if self._group is None:
            self._start_group(cursor.number + 1)
        yield from super().map(cursor, keys, records)
        if self._must_stop(cursor):
            yield from self.finish(cursor)
            yield from self._unbatched_mapper.map(cursor, keys, records)

    def _must_stop(self, cursor: SplitCursor) -> bool:
        first = self._bad_records.unbatched_from
        return first < math.inf and cursor.number + 1 >= first

    def finish(self, cursor: SplitCursor) -> ItemLists:
        if self._group is not None:
            yield from self._end_group((yield from self._collect(cursor, self._steps.flush)))

    def _start_group(self, first: int) -> None:
        self._group = range(first, first)
        self._items_in = 0
        self._results: list[Any] = []
        self._limit = BufferLimit(self._context.limit)
        # Whether any of the group's results or reports have already been emitted.
        self._has_escaped = False
        self._batch_counters: Counter[str] = Counter()
        counters = Counter(self._bad_records.counters)
        self._checkpoints = Checkpoints(self._take_checkpoint(first, 0, counters))

    def _take_checkpoint(self, record: int, items: int, head_counters: Counter[str]) -> Checkpoint:
        if self._steps.written is not None:
            self._steps.written.commit()
        return Checkpoint(
            record,
            items,
            self._items_in,
            len(self._results),
            len(self._reports),
            head_counters,
            self._batch_counters.copy(),
            [count.items_out for count in self._steps.counts],
        )

    def _report(self, report: SkipReport) -> None:
        self._reports.append(report)
        if self._has_escaped or len(self._reports) > WAITING_REPORTS_MAX:
            self._has_escaped = True
            self._flush_reports()

    def _flush_reports(self) -> None:
        reports = self._reports
        self._reports = []
        for report in reports:
            report()

    def _advance(self, cursor: SplitCursor, inputs: Iterator[Any]) -> ItemLists:
        """Consume enough records to fill the next batch, and run that batch."""
        steps = self._steps
        first = self._steps.batchers[0]
        is_good = True
        assert self._group is not None
        with closing(self._good.take(cursor, inputs, first.size - len(first.get_held()))) as lists:
            for items in lists:
                is_good = yield from self._run_batches(cursor, items)
                if not is_good:
                    break
        self._group = range(self._group.start, cursor.number + 1)
        if is_good and self._ends_groups and self._items_in >= first.size:
            is_good = yield from self._collect(cursor, steps.flush)
        if not is_good or not self._holds_items():
            yield from self._end_group(is_good)

    def _holds_items(self) -> bool:
        return any(batcher.get_held() for batcher in self._steps.batchers)

    def _run_batches(
        self, cursor: SplitCursor, items: list[Any]
    ) -> Generator[list[Any], None, bool]:
        """Pass items to the batched steps, one batch at a time. Return False if a step fails."""
        assert self._steps.batched is not None
        batcher = self._steps.batchers[0]
        counters = self._bad_records.counters
        position = self._good.position
        earlier_batch_counters = self._batch_counters
        end = 0
        while end < len(items):
            some = items[end : end + batcher.size - len(batcher.get_held())]
            end += len(some)
            self._items_in += len(some)
            before = counters.copy()
            if not (yield from self._collect(cursor, partial(self._steps.batched, some))):
                return False
            if counters != before:
                added = subtract(counters, before)
                added.update(self._batch_counters)
                self._batch_counters = added
            if position.first + end > 0 and not self._holds_items():
                head_counters = subtract(position.counters, earlier_batch_counters)
                self._checkpoints.add(
                    self._take_checkpoint(cursor.number, position.first + end, head_counters)
                )
        return True

    def _collect(
        self, cursor: SplitCursor, run: Callable[[], Iterable[Any]]
    ) -> Generator[list[Any], None, bool]:
        """Buffer the results of the batched steps, yielding them early if the buffer overflows.

        Returns False if a step has failed.
        """
        assert self._group is not None
        if (note := self._context.note) is not None:
            note(BATCH_PHASE, self._group.start, "a batch", "")
        results = self._results
        stream = iter(run())
        length = min(self._steps.batchers[0].size, ITEMS_AT_A_TIME) + ITEMS_AT_FIRST
        while True:
            if results and (self._has_escaped or self._limit.is_reached(len(results), results[-1])):
                self._has_escaped = True
                yield results[:]
                results.clear()
            start_s = time.perf_counter()
            count = len(results)
            try:
                results += islice(stream, length)
            except StepFailure as error:
                failure = self._failure = map_failure(cursor, error)
                # Close the steps' generators now, so that they do not update their counts after the
                # rollback.
                clear_frames(error.__traceback__)
                if HEALTH.is_declared(failure.original):
                    self._hand_over_group(failure)
                else:
                    self._raise_if_final(failure)
                    HEALTH.record_failure(failure.original)
                return False
            if len(results) < count + length:
                return True
            length = choose_length(results[count:], start_s)

    def _hand_over_group(self, failure: UserCodeFailure) -> None:
        """Release the group whose batch has declared the worker broken, or raise its failure."""
        assert self._group is not None
        first = self._group.start
        window = self._context.tracker.window
        if self._has_escaped or not self._bad_records.release_from(window, first, is_handover=True):
            # The cursor is at the batch's last record, which must not be blamed.
            failure.location = RecordLocation(BATCH_PHASE, -1, "a batch", "")
            failure.record_number = first
            raise failure

    def _raise_if_final(self, failure: UserCodeFailure) -> None:
        # Running out of memory is not final either. Only individual records can be skipped, so the
        # batch has to be searched for the record that is responsible.
        if failure.affects_whole_job:
            raise failure
        if self._has_escaped:
            raise ItemsAlreadyEmitted(failure)

    def _end_group(self, is_good: bool) -> ItemLists:
        assert self._group is not None
        if is_good:
            if self._items_in:
                self._bad_records.doubts.record_working_process()
            self._flush_reports()
            yield self._results
        else:
            yield from self._search(self._group)
        self._start_group(self._group.stop)

    def _roll_back(self, final: Checkpoint) -> None:
        """Discard the group's results, reports and counters since a checkpoint."""
        del self._results[final.results :]
        del self._reports[final.reports :]
        counters = final.head_counters.copy()
        counters.update(final.batch_counters)
        self._bad_records.restore_counters(counters)
        for batcher in self._steps.batchers:
            batcher.get_held().clear()
        counted = self._checkpoints.last.items_out
        for count, items_out in zip(self._steps.counts, counted, strict=True):
            count.items_out = items_out
        if self._steps.written is not None:
            self._steps.written.roll_back()

    def _search(self, group: range) -> ItemLists:
        """Remap a failed group in smaller units, and yield the results of its good records."""
        # Another worker maps released records from their first item, so their results must go.
        if self._bad_records.released_from <= self._checkpoints.last.record:
            self._checkpoints = Checkpoints(self._checkpoints.start)
        unfinished = self._items_in - self._checkpoints.last.items_in
        has_several = not self._ends_groups and unfinished > self._steps.batchers[0].size
        self._ends_groups = True
        final, finished = self._checkpoints.plan_search(self._results)
        self._roll_back(final)
        self._flush_reports()
        yield self._results
        resumed = range(final.record, max(finished, default=final.record - 1) + 1)
        source = self._unbatched_mapper
        if has_several:
            context = self._context._replace(is_narrow=False)
            source = _BatchedMapper(self._steps, context, ends_groups=True)
        with self._bad_records.remapping_earlier_records():
            if resumed:
                yield from self._resume(resumed, finished)
            stop = int(min(group.stop, self._bad_records.released_from))
            if resumed.stop < stop:
                yield from _remap(source, *self._create_rereader.read(resumed.stop, stop))
        if self._steps.written is not None and not self._bad_records.is_looking_back:
            self._steps.written.end_search()

    def _resume(self, records: range, finished: dict[int, FinishedItems]) -> ItemLists:
        """Remap records one by one, without the items whose batches have succeeded."""
        cursor, batches = self._create_rereader.read(records.start, records.stop)
        head = ResumingHead(self._unbatched_steps, cursor, finished, self._bad_records.counters)
        steps = self._unbatched_steps._replace(head=head)
        source = _UnbatchedMapper(steps, self._context._replace(is_narrow=False))
        yield from _remap(source, cursor, batches)
        # Only the last record can still be discarded, because the others have final results.
        if finished.keys() - head.completed - {records[-1]}:
            raise ItemsAlreadyEmitted(self._failure)


def _remap(
    source: _UnbatchedMapper,
    cursor: SplitCursor,
    batches: Iterator[tuple[Iterator[Any], Iterator[Any]]],
) -> ItemLists:
    for keys, records in batches:
        yield from source.map(cursor, keys, records)
        # Exhaust the keys, or the cursor would assume that mapping has stopped early.
        deque(keys, maxlen=0)
    yield from source.finish(cursor)
