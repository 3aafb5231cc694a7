"""Maps the records of a split in one pass, and discards all output of the bad records.

The head emits only the items of good records (``good_records.py``), so batches stay full. However,
an error in or after a batched step does not identify a record. So the results of the batched steps
are buffered until no batcher holds an item. The records since the last such moment form a *group*,
which is usually one batch. If a batched step raises, the group's results and counts are discarded.
Its records are then reread and searched: batch by batch if there are several, and then one by one.

If a group crashes the process, the node restarts the attempt (``workers/crashes.py``). From that
group on, the records are mapped one by one, so that the next crash identifies the bad record.
"""

from __future__ import annotations

import math
import time
from collections import deque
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
from map_reduce.execution.operations.fusion import ITEMS_AT_A_TIME, ITEMS_AT_FIRST, choose_length
from map_reduce.execution.operations.record_steps import MapSections
from map_reduce.execution.skipping.buffer_limit import BufferLimit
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
    def _unbatched_mapper(self) -> _UnbatchedMapper:
        return _UnbatchedMapper(
            self._context.begin_unbatched(), self._context._replace(is_narrow=False)
        )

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
        self._counters = self._bad_records.snapshot_counters()
        self._items_out = [count.items_out for count in self._steps.counts]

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
        assert steps.batched is not None
        assert self._group is not None
        with closing(self._good.take(cursor, inputs, first.size - len(first.get_held()))) as lists:
            for items in lists:
                self._items_in += len(items)
                is_good = yield from self._collect(cursor, partial(steps.batched, items))
                if not is_good:
                    break
        self._group = range(self._group.start, cursor.number + 1)
        if is_good and self._ends_groups and self._items_in >= first.size:
            is_good = yield from self._collect(cursor, steps.flush)
        if not is_good or not any(batcher.get_held() for batcher in steps.batchers):
            yield from self._end_group(is_good)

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
                failure = map_failure(cursor, error)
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
            self._roll_back()
            yield from self._search(self._group)
        self._start_group(self._group.stop)

    def _roll_back(self) -> None:
        """Roll back the results, reports and counters of the current group."""
        self._results = []
        self._reports = []
        self._bad_records.restore_counters(self._counters)
        for batcher in self._steps.batchers:
            batcher.get_held().clear()
        for count, items_out in zip(self._steps.counts, self._items_out, strict=True):
            count.items_out = items_out

    def _search(self, group: range) -> ItemLists:
        """Remap a failed group in smaller units, and yield the results of its good records."""
        has_several = not self._ends_groups and self._items_in > self._steps.batchers[0].size
        context = self._context._replace(is_narrow=False)
        self._ends_groups = True
        source = (
            _BatchedMapper(self._steps, context, ends_groups=True)
            if has_several
            else self._unbatched_mapper
        )
        stop = int(min(group.stop, self._bad_records.released_from))
        if stop <= group.start:
            return
        cursor, batches = self._create_rereader.read(group.start, stop)
        with self._bad_records.remapping_earlier_records():
            for keys, records in batches:
                yield from source.map(cursor, keys, records)
                # Exhaust the keys, or the cursor would assume that mapping has stopped early.
                deque(keys, maxlen=0)
            yield from source.finish(cursor)
