"""Runs the batched steps of a map function, and searches a failed batch for its bad items.

Each ``map_batches`` runs together with the steps up to the next one. The results of such a *call*
wait until it has finished. If the batch function fails, they are discarded, and the function gets
the items one by one, from a copy that was taken before the call. If a later step fails, only its
item is skipped. So **a batch that has succeeded never runs again because of another one**, unless
the failed call cannot be undone. The task then restarts with batches of one (``attempt.py``).

The results of a batch cannot be traced to its items. So only the bad items of the first
``map_batches`` are reported with their records (``record_marks.py``).
"""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import cached_property, partial
from itertools import islice
from traceback import clear_frames
from typing import Any, NamedTuple

from map_reduce.execution.batches import TaskInput
from map_reduce.execution.diagnostics.error_causes import Fault
from map_reduce.execution.diagnostics.error_frames import release_call_frames
from map_reduce.execution.diagnostics.worker_health import HEALTH, Verdict
from map_reduce.execution.failures import ItemsAlreadyEmitted, RecordLocation, UserCodeFailure
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.operations.chunk_size import (
    ITEMS_AT_A_TIME,
    ITEMS_AT_FIRST,
    choose_length,
)
from map_reduce.execution.operations.record_steps import Batcher, MapSections
from map_reduce.execution.shuffle.snapshots import ItemSnapshot
from map_reduce.execution.shuffle.values_in_use import find_mutable_objects
from map_reduce.execution.skipping.buffer_limit import BufferLimit
from map_reduce.execution.skipping.good_records import (
    ItemLists,
    SkipContext,
    SkipReport,
    identify_record,
)
from map_reduce.execution.skipping.record_marks import RecordMarks
from map_reduce.execution.skipping.rereading import Rereader
from map_reduce.execution.skipping.unconfirmed_failures import STREAK_MAX
from map_reduce.execution.step_failures import CallReport, StepFailure
from map_reduce.execution.tracking.progress import BATCH_PHASE
from map_reduce.pickling.objects import is_pickled_as_list
from map_reduce.plan.labels import StepLabel

WAITING_REPORTS_MAX = 100
"""Maximum number of the head's reports that wait for the batches of earlier records."""


class _Call(NamedTuple):
    """Locates the items of a batch.

    Attributes:
        step: the index of the batched step.
        first, last: the numbers of the first and the last record that the items can come from.
        offset: the position of the first item among the head's items, if ``step`` is 0.
    """

    step: int
    first: int
    last: int
    offset: int = -1

    @property
    def has_one_record(self) -> bool:
        return self.first == self.last


class _Outcome:
    """The state of one call.

    Attributes:
        failed: the error of the batch function.
        has_escaped: whether results or reports have been passed on, so that the call cannot be
            undone.
    """

    def __init__(self, batcher: Batcher, counters: dict[str, int]) -> None:
        self.results: list[Any] = []
        self.failed: StepFailure | None = None
        self.has_escaped = False
        self.failures = HEALTH.failures
        self.counters = counters.copy()
        self.items_out = [count.items_out for count in batcher.counts]


class _Released(Exception):
    """Ends the batches of the records that have been left to another worker."""


class BatchRunner:
    """Passes the head's items through the batched steps of one task."""

    def __init__(self, steps: MapSections, cursor: SplitCursor, context: SkipContext) -> None:
        assert steps.skipper is not None
        self._skipper = steps.skipper
        self._batchers = steps.batchers
        self._cursor = cursor
        self._context = context
        self._bad_records = context.bad_records
        self.marks = RecordMarks(steps.batchers[0].count_rows)
        # The offset of the first step's next batch.
        self._offset = 0
        # For each later step, the records that its held items can come from.
        self._held: dict[int, _Call] = {}
        self._reports: deque[tuple[int, SkipReport]] = deque()
        # The last record with counts or reports that could not be undone if it were released.
        self._pinned = -1
        # The latest record that was reread for a report, its cursor, and the cursor's batches.
        self._reread: tuple[int, SplitCursor, Iterator[Any]] | None = None
        # The number of items that each step can still skip without a success in between.
        self._credit: Counter[int] = Counter()

    @property
    def missing(self) -> int:
        """The number of items that complete the first step's batch."""
        return self._batchers[0].size - (self.marks.end - self._offset)

    def defer(self, report: SkipReport) -> None:
        """Take a report of the head. It waits, so that bad records are listed in input order."""
        self._reports.append((self._cursor.number, report))
        if len(self._reports) > WAITING_REPORTS_MAX:
            self._deliver_before(math.inf)

    def feed(self, lists: Iterable[list[Any]]) -> ItemLists:
        """Take lists of items from the head, and run the batches that they complete."""
        batcher = self._batchers[0]
        counters = self._bad_records.counters
        before = counters.copy()
        try:
            for items in lists:
                if counters != before:
                    self._pinned = self._cursor.number
                self.marks.add(items)
                for batch in batcher.fill(items):
                    yield from self._run_first(batch, batcher.size)
                before = counters.copy()
        except _Released:
            batcher.get_held().clear()
            self._offset = self.marks.end
        if counters != before:
            self._pinned = self._cursor.number
        self.marks.forget_before(self._offset)
        self._deliver_before(self._find_oldest_held())

    def finish(self) -> ItemLists:
        """Run the incomplete batches."""
        if batch := self._batchers[0].take_held():
            try:
                yield from self._run_first(batch, self.marks.end - self._offset)
            except _Released:
                self._offset = self.marks.end
        for step, batcher in enumerate(self._batchers[1:], 1):
            if batch := batcher.take_held():
                yield from self._run(batch, self._held.pop(step))
        self._deliver_before(math.inf)

    def _find_oldest_held(self) -> float:
        """Return the first record that can have items in an incomplete batch."""
        held = [call.first for call in self._held.values()]
        if self._offset < self.marks.end:
            held.append(self.marks.find(self._offset))
        return min(held, default=math.inf)

    def _deliver_before(self, number: float) -> None:
        reports = self._reports
        while reports and reports[0][0] < number:
            at, report = reports.popleft()
            self._pinned = max(self._pinned, at)
            report()

    def _run_first(self, batch: list[Any], rows: int) -> ItemLists:
        offset = self._offset
        self._offset += rows
        find = self.marks.find
        return self._run(batch, _Call(0, find(offset), find(offset + rows - 1), offset))

    def _pass_on(self, results: list[Any], call: _Call) -> ItemLists:
        """Pass a call's results to the next batched step, or yield them if there is none."""
        step = call.step + 1
        if step == len(self._batchers):
            yield results
            return
        batcher = self._batchers[step]
        first = self._held.pop(step, call).first
        for batch in batcher.fill(results):
            yield from self._run(batch, _Call(step, first, call.last))
            first = call.first
        if batcher.get_held():
            self._held[step] = _Call(step, first, call.last)

    def _run(self, batch: list[Any], call: _Call) -> ItemLists:
        """Run a batch, or its items one by one if it fails."""
        batcher = self._batchers[call.step]
        if (note := self._context.note) is not None:
            note(BATCH_PHASE, int(min(call.first, self._find_oldest_held())), "a batch", "")
        if len(batch) == 1 and len(_split_frames(batch, batcher)) == 1:
            yield from self._run_item(batch[0], call)
            return
        restore = self._skipper.restore_batch = _save(batch, batcher)
        # The function gets its own list, which it can empty.
        outcome = yield from self._call(batch[:], call)
        if outcome.failed is None:
            yield from self._commit(outcome, call)
            return
        failure = self._to_failure(outcome.failed, call)
        # Running out of memory is not fatal here, because one of the items can be the cause.
        verdict = HEALTH.judge(failure.original, is_fatal=failure.affects_whole_job)
        if verdict in (Verdict.HAND_OVER, Verdict.FAIL) or not _can_repeat(outcome, batch):
            self._give_up(failure, outcome, call)
        self._undo(outcome, call)
        release_call_frames(failure.original)
        for index, item in enumerate(_split_frames(restore(), batcher)):
            self._context.tracker.is_alive = True
            yield from self._run_item(item, self._locate_item(call, index))

    def _locate_item(self, call: _Call, index: int) -> _Call:
        """Return the location of one item of a batch, as far as it is known."""
        if call.step:
            return call
        number = self.marks.find(call.offset + index)
        return _Call(0, number, number, call.offset + index)

    def _narrow(self, call: _Call, step: StepLabel | None, report: CallReport | None) -> _Call:
        """Return the location of a failure, which is one item if the batch step has reported it."""
        if report is None or step != self._batchers[call.step].counts[0].label:
            return call
        return self._locate_item(call, report.position)

    def _run_item(self, item: Any, call: _Call) -> ItemLists:
        """Run a batch of one item, and skip the item if that fails."""
        bad_records = self._bad_records
        children = self._context.tracker.killed_children
        restore = _save([item], self._batchers[call.step])
        outcome = yield from self._call([item], call)
        if outcome.failed is None:
            yield from self._commit(outcome, call)
            return
        failure = self._to_failure(outcome.failed, call)
        record = "map", identify_record(self._locate(call.last))
        can_repeat = failure.is_skippable and _can_repeat(outcome, [item])
        if can_repeat and (
            children.wait_for_second_try(failure.original)
            or bad_records.needs_second_try(record, failure)
        ):
            self._undo(outcome, call)
            outcome = yield from self._call(restore(), call)
            children.end_second_try(outcome.failed.error if outcome.failed else None)
            if outcome.failed is None:
                yield from self._commit(outcome, call)
                return
            failure = self._to_failure(outcome.failed, call)
        can_move = self._can_release(outcome, call)
        if not (failure.is_skippable and bad_records.is_conclusive(failure, can_move=can_move)):
            self._give_up(failure, outcome, call)
        # As in a flat_map, the results that a generator has yielded before its error stay.
        if outcome.results or outcome.has_escaped or self._skipper.bad_items:
            yield from self._commit(outcome, call, is_success=False)
        else:
            self._undo(outcome, call)
        self._skip_own(failure, call)

    def _call(self, batch: list[Any], call: _Call) -> Generator[list[Any], None, _Outcome]:
        """Call the batch function and the steps after it. Yield only results that cannot wait."""
        batcher = self._batchers[call.step]
        outcome = _Outcome(batcher, self._bad_records.counters)
        results = outcome.results
        limit = BufferLimit(self._context.limit)
        length = min(batcher.size, ITEMS_AT_A_TIME) + ITEMS_AT_FIRST
        stream = iter(batcher.run(batch))
        skipper = self._skipper
        # The head can be in the middle of a record.
        outer = skipper.skip, skipper.report
        try:
            while True:
                skipper.skip = partial(self._skip_item, outcome, call)
                skipper.report = partial(self._report_later_item, outcome, call)
                start_s = time.perf_counter()
                before = len(results)
                results += islice(stream, length)
                if len(results) < before + length:
                    return outcome
                length = choose_length(results[before:], start_s)
                if outcome.has_escaped or limit.is_reached(len(results), results[-1]):
                    outcome.has_escaped = True
                    skipper.flush()
                    yield from self._pass_on(results[:], call)
                    results.clear()
        except StepFailure as failed:
            # Close the steps' generators, so that they update their counts before any rollback.
            clear_frames(failed.__traceback__)
            if failed.label != batcher.counts[0].label:
                self._give_up(self._to_failure(failed, call), outcome, call)
            outcome.failed = failed
            return outcome
        finally:
            skipper.skip, skipper.report = outer

    def _skip_item(self, outcome: _Outcome, call: _Call, failed: BaseException, level: int) -> bool:
        """Handle an error during a call, as the ``skip`` callback of an ``ItemSkipper``."""
        assert isinstance(failed, StepFailure)
        if failed.call is None and failed.label == self._batchers[call.step].counts[0].label:
            outcome.failed = failed
            return True
        failure = self._to_failure(failed, self._narrow(call, failed.label, failed.call))
        can_move = self._can_release(outcome, call)
        if failure.is_skippable and self._bad_records.is_conclusive(failure, can_move=can_move):
            self._skipper.add(failure, level)
            return True
        return False

    def _commit(self, outcome: _Outcome, call: _Call, is_success: bool = True) -> ItemLists:
        """Report the bad items among a call's results, and pass on the other results."""
        skipper = self._skipper
        if is_success:
            self._credit[self._batchers[call.step].counts[0].label.number] = STREAK_MAX
            HEALTH.record_success(outcome.failures)
            self._bad_records.doubts.record_success("map")
            if not skipper.bad_items:
                self._bad_records.doubts.record_working_process()
        bad_items = skipper.bad_items[:]
        skipper.bad_items.clear()
        for failure in bad_items:
            self._report_later_item(outcome, call, failure)
        counts = self._batchers[call.step].counts
        for count, before in zip(counts[1:], outcome.items_out[1:], strict=True):
            if count.items_out > before:
                self._credit[count.label.number] = STREAK_MAX
        return self._pass_on(outcome.results, call)

    def _undo(self, outcome: _Outcome, call: _Call) -> None:
        self._skipper.bad_items.clear()
        self._bad_records.restore_counters(outcome.counters)
        counts = self._batchers[call.step].counts
        for count, items_out in zip(counts, outcome.items_out, strict=True):
            count.items_out = items_out

    def _can_release(self, outcome: _Outcome, call: _Call) -> bool:
        """Return whether another worker can start at a call's first item."""
        if call.step or outcome.has_escaped or call.first <= self._pinned:
            return False
        window = self._context.tracker.window
        return self.marks.is_record_start(call.offset) and window.can_release_from(call.first)

    def _give_up(self, failure: UserCodeFailure, outcome: _Outcome, call: _Call) -> None:
        """Leave a call to another worker if this one is broken, or else abort the pass."""
        is_declared = HEALTH.is_declared(failure.original)
        is_broken = is_declared or (failure.is_skippable and HEALTH.needs_replacement)
        window = self._context.tracker.window
        if (
            is_broken
            and self._can_release(outcome, call)
            and self._bad_records.release_from(window, call.first, is_handover=is_declared)
        ):
            self._undo(outcome, call)
            self._reports = deque(entry for entry in self._reports if entry[0] < call.first)
            raise _Released
        failure.record_number = call.first
        if not call.has_one_record:
            if failure.is_out_of_memory:
                raise ItemsAlreadyEmitted(failure)
            # The failure is located at the batch's last record, which must not be blamed.
            failure.location = RecordLocation(BATCH_PHASE, -1, "a batch", "")
        raise failure

    def _skip_own(self, failure: UserCodeFailure, call: _Call) -> None:
        """Report an item for which the batch function has failed."""
        failure.level = self._batchers[call.step].counts[0].level
        self._report(failure, call, is_refuted=False)

    def _report_later_item(self, outcome: _Outcome, call: _Call, failure: UserCodeFailure) -> None:
        """Report a result of the batch function for which a later step has failed."""
        outcome.has_escaped = True
        counts = self._batchers[call.step].counts
        works = any(
            count.label == failure.step and count.total > before
            for count, before in zip(counts, outcome.items_out, strict=True)
        )
        self._report(failure, self._narrow(call, failure.step, failure.report), is_refuted=works)

    def _report(self, failure: UserCodeFailure, call: _Call, is_refuted: bool) -> None:
        """Report a bad item.

        Args:
            is_refuted: whether the step has worked for another item of the same call.
        """
        bad_records = self._bad_records
        self._deliver_before(call.first)
        self._pinned = max(self._pinned, call.last)
        cursor = self._locate(call.last)
        record = identify_record(cursor)
        doubts = bad_records.doubts
        is_confirmed = False
        if not failure.level or failure.fault is not Fault.ENVIRONMENT:
            is_confirmed = doubts.is_confirmed_by_retry("map", record, failure, call.last)
        # A probe would repeat the successful calls for the other items of the record or batch. So
        # it is enough that the step works in this process, and does not keep failing.
        if failure.level and failure.step is not None:
            is_confirmed |= is_refuted or self._credit[failure.step.number] > 0
            self._credit[failure.step.number] -= 1
        given = cursor.task_input() if call.has_one_record else TaskInput(None, None)
        number = call.last if call.has_one_record else None
        with bad_records.looking_back():
            bad_records.failed("map", record, failure, given, is_confirmed, number)

    def _to_failure(self, failed: StepFailure, call: _Call) -> UserCodeFailure:
        return self._locate(call.last).step_failure(failed)

    @cached_property
    def _rereader(self) -> Rereader:
        return self._context.new_rereader()

    def _locate(self, number: int) -> SplitCursor:
        """Return a cursor at a record. It is reread, because a step can have changed it."""
        if self._reread is None or self._reread[0] != number:
            cursor, batches = self._rereader.read(number, number + 1)
            next(zip(*next(batches), strict=False))
            self._reread = number, cursor, batches
        return self._reread[1]


def _save(batch: list[Any], batcher: Batcher) -> Callable[[], list[Any]]:
    """Return a function that returns the items as they are now."""
    # A function on frames never sees the items themselves.
    return ItemSnapshot(batch).restore if batcher.count_rows is None else batch[:].copy


def _can_repeat(outcome: _Outcome, batch: list[Any]) -> bool:
    """Return False if a second call would repeat escaped results, or find iterators consumed."""
    kinds = map(type, find_mutable_objects(batch).values())
    return not (outcome.has_escaped or any(map(is_pickled_as_list, kinds)))


def _split_frames(batch: list[Any], batcher: Batcher) -> list[Any]:
    """Return a batch's items, with a frame of one row for each row of a frame."""
    if batcher.count_rows is None:
        return batch
    items = []
    for item in batch:
        rows = batcher.count_rows(item)
        items += [item] if rows == 1 else [item[at : at + 1] for at in range(rows)]
    return items
