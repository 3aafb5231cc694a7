"""Maps the records of a split in one pass, and discards all output of the bad records.

The head emits only the items of good records (``good_records.py``), so batches stay full. However,
an error in or after a batched step does not identify a record. So the results of the batched steps
are buffered until no batcher holds an item. The records since the last such moment form a *group*,
which is usually one batch. If a batched step raises, the group is searched for its bad records
(``group_search.py``), starting from the last of the checkpoints that were taken between batches.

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
from map_reduce.execution.diagnostics.worker_health import HEALTH, Verdict
from map_reduce.execution.failures import ItemsAlreadyEmitted, RecordLocation, UserCodeFailure
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.operations.batch_history import BatchHistory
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
    add_counters,
    resume_record,
    subtract,
)
from map_reduce.execution.skipping.good_records import (
    GoodRecords,
    ItemLists,
    SkipContext,
    SkipReport,
)
from map_reduce.execution.skipping.group_search import FailedGroup, GroupSearch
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
    if steps.history is not None:
        steps.history.start_pass(context.bad_records.caution)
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
        self._steps = steps
        self._context = context
        self._good = GoodRecords(steps, context, self._report)

    @cached_property
    def _rereader(self) -> Rereader:
        return self._context.new_rereader()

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

    def remap(self, records: range) -> ItemLists:
        """Reread records, and yield the results of the good ones."""
        if records:
            yield from self._map_all(*self._rereader.read(records.start, records.stop))

    def resume(self, records: range, finished: FinishedItems) -> ItemLists:
        """Remap records without the first record's finished items.

        Without batches, ``records`` must be a single record.
        """
        head = partial(resume_record, self._steps, finished, self._context.bad_records.counters)
        source = _UnbatchedMapper(self._steps._replace(head=head), self._context)
        yield from source._map_all(*self._rereader.read(records.start, records.stop))

    def _map_all(
        self, cursor: SplitCursor, batches: Iterator[tuple[Iterator[Any], Iterator[Any]]]
    ) -> ItemLists:
        for keys, records in batches:
            yield from self.map(cursor, keys, records)
            # Exhaust the keys, or the cursor would assume that mapping has stopped early.
            deque(keys, maxlen=0)
        yield from self.finish(cursor)

    def _must_stop(self, cursor: SplitCursor) -> bool:
        return False

    def _is_released(self, cursor: SplitCursor) -> bool:
        first = self._context.bad_records.released_from
        return first < math.inf and cursor.number + 1 >= first

    def _advance(self, cursor: SplitCursor, inputs: Iterator[Any]) -> ItemLists:
        return self._good.take(cursor, inputs, None)

    def _report(self, report: SkipReport) -> None:
        self._context.deliver(report)


class _BatchedMapper(_UnbatchedMapper):
    """Produces the results of the good records group by group, for a function with batched steps.

    Args:
        ends_groups: whether to end a group as soon as it has filled one batch, even if that leaves
            other batches incomplete.
    """

    def __init__(self, steps: MapSections, context: SkipContext, ends_groups: bool = False) -> None:
        super().__init__(steps, context)
        self._bad_records = context.bad_records
        self._ends_groups = ends_groups or context.bad_records.caution > CheckLevel.NONE
        self._history = steps.history or BatchHistory()
        self._reports: list[SkipReport] = []
        # The numbers of the records in the current group.
        self._group: range | None = None
        # The finished items of the record that is being resumed, until its first item is received.
        self._resumed: FinishedItems | None = None
        self._left_to_omit = 0
        self._search = GroupSearch(
            steps,
            context,
            self._history,
            new_unit_mapper=partial(_BatchedMapper, ends_groups=True),
            new_unbatched_mapper=_UnbatchedMapper,
        )

    def map(self, cursor: SplitCursor, keys: Iterator[Any], records: Iterator[Any]) -> ItemLists:
        if self._group is None:
            self._start_group(cursor.number + 1)
        yield from super().map(cursor, keys, records)
        if self._must_stop(cursor):
            yield from self.finish(cursor)
            yield from self._search.unbatched_mapper.map(cursor, keys, records)

    def _must_stop(self, cursor: SplitCursor) -> bool:
        first = self._bad_records.unbatched_from
        return first < math.inf and cursor.number + 1 >= first

    def finish(self, cursor: SplitCursor) -> ItemLists:
        if self._group is not None:
            is_good = yield from self._collect(cursor, self._steps.flush)
            yield from self._end_group(cursor, is_good)

    def remap(self, records: range) -> ItemLists:
        self._start_group(records.start)
        yield from super().remap(records)

    def resume(self, records: range, finished: FinishedItems) -> ItemLists:
        self._resumed = finished
        self._left_to_omit = finished.length
        yield from self.remap(records)
        self._resumed = None
        self._left_to_omit = 0

    def _start_group(self, first: int) -> None:
        self._group = range(first, first)
        self._items_in = 0
        # The number of items from the head, including those that follow a failed batch.
        self._items_taken = 0
        # The value of ``_items_taken`` at which the current unit is full.
        self._unit_limit = self._steps.batchers[0].size
        # For each finished unit, the number of the record that follows it.
        self._unit_stops: list[int] = []
        # The state after the first step's last batch, and the number of items in each later step.
        self._provisional: tuple[Checkpoint, list[int]] | None = None
        self._results: list[Any] = []
        self._limit = BufferLimit(self._context.limit)
        # Whether any of the group's results or reports have already been emitted.
        self._has_escaped = False
        self._batch_counters: Counter[str] = Counter()
        counters = Counter(self._bad_records.counters)
        self._checkpoints = Checkpoints(self._take_checkpoint(first, 0, counters))
        self._commit_written_items()

    def _commit_written_items(self) -> None:
        if self._steps.written is not None:
            self._steps.written.commit()

    def _take_checkpoint(self, record: int, items: int, head_counters: Counter[str]) -> Checkpoint:
        return Checkpoint(
            record,
            items,
            self._items_in,
            len(self._results),
            len(self._reports),
            head_counters,
            self._batch_counters.copy(),
            [count.items_out for count in self._steps.counts],
            self._history.snapshot(),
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
            self._context.deliver(report)

    def _advance(self, cursor: SplitCursor, inputs: Iterator[Any]) -> ItemLists:
        """Consume enough records to fill the next batch, and run that batch."""
        steps = self._steps
        first = self._steps.batchers[0]
        is_good = True
        assert self._group is not None
        enough = first.size - len(first.get_held())
        if not self._ends_groups:
            # Stop at the end of the unit too, so that a search knows its boundary.
            enough = min(enough, self._unit_limit - self._items_taken)
        with closing(self._good.take(cursor, inputs, enough)) as lists:
            for items in lists:
                is_good = yield from self._run_batches(cursor, items)
                if not is_good:
                    break
        self._group = range(self._group.start, cursor.number + 1)
        if self._items_taken >= self._unit_limit:
            self._unit_limit = self._items_taken + first.size
            self._unit_stops.append(self._group.stop)
        if is_good and self._ends_groups and self._items_in >= first.size:
            is_good = yield from self._collect(cursor, steps.flush)
        if not is_good or not self._holds_items():
            yield from self._end_group(cursor, is_good)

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
        if position.first <= 0:
            self._head_counters = subtract(position.counters, self._batch_counters)
        end = self._omit_finished(items)
        self._items_taken += len(items) - end
        continues = False
        while end < len(items):
            some = items[end : end + batcher.size - len(batcher.get_held())]
            end += len(some)
            self._items_in += len(some)
            before = counters.copy()
            run = partial(self._steps.batched, some)
            if not (yield from self._collect(cursor, run, continues)):
                return False
            continues = True
            if counters != before:
                added = subtract(counters, before)
                added.update(self._batch_counters)
                self._batch_counters = added
            if not batcher.get_held():
                self._record_progress(cursor.number, position.first + end)
        return True

    def _record_progress(self, record: int, items: int) -> None:
        """Take a checkpoint after a batch. It is provisional if later steps still hold items."""
        self._provisional = None
        if items <= 0:
            return
        checkpoint = self._take_checkpoint(record, items, self._head_counters)
        if self._holds_items():
            self._provisional = checkpoint, self._count_later_items()
        else:
            self._checkpoints.add(checkpoint)
            self._commit_written_items()

    def _count_later_items(self) -> list[int]:
        return [len(batcher.get_held()) for batcher in self._steps.batchers[1:]]

    def _omit_finished(self, items: list[Any]) -> int:
        """Return how many of the items have finished already, and restore their batches' output."""
        if items and (finished := self._resumed) is not None:
            self._resumed = None
            self._results += finished.results
            self._batch_counters = finished.counters
            add_counters(self._bad_records.counters, finished.counters)
            start = self._checkpoints.start
            # The first pass has already counted the items that the record sends to the batches.
            for count, items_out in zip(self._steps.counts, start.items_out, strict=True):
                count.items_out = items_out
            checkpoint = self._take_checkpoint(start.record, finished.length, start.head_counters)
            self._checkpoints.add(checkpoint)
        omitted = min(self._left_to_omit, len(items))
        self._left_to_omit -= omitted
        return omitted

    def _collect(
        self, cursor: SplitCursor, run: Callable[[], Iterable[Any]], continues: bool = False
    ) -> Generator[list[Any], None, bool]:
        """Buffer the results of the batched steps, yielding them early if the buffer overflows.

        Returns False if a step has failed.

        Args:
            continues: whether to continue the last chunk of results. The buffer's limit is checked
                only between chunks, because a failure after an overflow restarts the task.
        """
        assert self._group is not None
        if (note := self._context.note) is not None:
            note(BATCH_PHASE, self._group.start, "a batch", "")
        results = self._results
        stream = iter(run())
        if not continues:
            size = self._steps.batchers[0].size
            yield from self._start_chunk(min(size, ITEMS_AT_A_TIME) + ITEMS_AT_FIRST)
        while True:
            try:
                results += islice(stream, self._chunk.stop - len(results))
            except StepFailure as error:
                failure = self._failure = map_failure(cursor, error)
                self._history.record_failure(error)
                # Close the steps' generators now, so that they do not update their counts after the
                # rollback.
                clear_frames(error.__traceback__)
                self._handle_failed_batch(failure)
                return False
            if len(results) < self._chunk.stop:
                return True
            length = choose_length(results[self._chunk.start :], self._chunk_start_s)
            yield from self._start_chunk(length)

    def _start_chunk(self, length: int) -> ItemLists:
        """Yield the buffered results if they overflow, and make room for the next ``length``."""
        results = self._results
        if results and (self._has_escaped or self._limit.is_reached(len(results), results[-1])):
            self._has_escaped = True
            yield results[:]
            results.clear()
        self._chunk = range(len(results), len(results) + length)
        self._chunk_start_s = time.perf_counter()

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

    def _handle_failed_batch(self, failure: UserCodeFailure) -> None:
        """Raise a batch's failure, unless its group can be handed over or searched."""
        # Running out of memory is not fatal here. Only individual records can be skipped, so the
        # batch has to be searched for the record that is responsible.
        is_fatal = failure.affects_whole_job
        # If results have escaped, the attempt records the failure when it restarts.
        match HEALTH.judge(failure.original, counts=not self._has_escaped, is_fatal=is_fatal):
            case Verdict.HAND_OVER:
                self._hand_over_group(failure)
            case Verdict.FAIL:
                raise failure
            case _ if self._has_escaped:
                raise ItemsAlreadyEmitted(failure)

    def _end_group(self, cursor: SplitCursor, is_good: bool) -> ItemLists:
        assert self._group is not None
        if is_good:
            if self._items_in:
                self._bad_records.doubts.record_working_process()
            self._flush_reports()
            yield self._results
        else:
            yield from self._flush_later_steps(cursor)
            yield from self._search_group(self._group)
        self._start_group(self._group.stop)

    def _flush_later_steps(self, cursor: SplitCursor) -> ItemLists:
        """After a failure of the first step, finish its successful batches in the later steps.

        This makes the provisional checkpoint final. If the flush fails too, it has cost an extra
        call, so it is tried only in a stage that writes, where a repeat is worse than a call.
        """
        written = self._steps.written
        if self._provisional is None or written is None or not written.has_written:
            return
        provisional, held = self._provisional
        is_unchanged = (
            self._history.snapshot() == provisional.batches
            and self._count_later_items() == held
            and len(self._results) == provisional.results
        )
        if not is_unchanged or self._bad_records.released_from < math.inf:
            return
        self._steps.batchers[0].get_held().clear()
        counters = self._bad_records.snapshot_counters()
        before = [count.items_out for count in self._steps.counts]
        if not (yield from self._collect(cursor, self._steps.flush)):
            return
        if self._has_escaped:
            raise ItemsAlreadyEmitted(self._failure)
        batch_counters = subtract(self._bad_records.counters, counters)
        batch_counters.update(provisional.batch_counters)
        counts = zip(provisional.items_out, self._steps.counts, before, strict=True)
        checkpoint = provisional._replace(
            results=len(self._results),
            batch_counters=batch_counters,
            items_out=[earlier + count.items_out - start for earlier, count, start in counts],
            batches=self._history.snapshot(),
        )
        self._checkpoints.add(checkpoint)
        written.commit()

    def _search_group(self, records: range) -> ItemLists:
        """Pass the failed group to the search, and yield the results of its good records."""
        has_several_units = (
            not self._ends_groups and self._items_taken > self._steps.batchers[0].size
        )
        group = FailedGroup(
            records=records,
            unit_stops=self._unit_stops,
            has_several_units=has_several_units,
            checkpoints=self._checkpoints,
            results=self._results,
            reports=self._reports,
            failure=self._failure,
        )
        self._reports = []
        self._ends_groups = True
        yield from self._search.run(group)
