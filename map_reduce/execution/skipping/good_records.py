"""Runs the per-record steps of a map function, and skips the records that fail.

These steps are called the *head* of the function (see ``operations/record_steps.py``).

A record's items are buffered until the record has finished. If the record fails, they are
discarded, its counter increments are rolled back, and a new stream resumes at the next record. If
an error needs confirmation, only that record is mapped again. A single bad item does not end the
stream, and is reported when its record has finished.

Items that take too much memory are emitted without waiting (``buffer_limit.py``). If the map
function of a classic job fails after that, the task has to restart with more :class:`CheckLevel`.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Generator, Iterator
from functools import cached_property, partial
from itertools import count, islice, takewhile
from traceback import clear_frames
from typing import Any, NamedTuple

from map_reduce.execution.batches import UnreadableInput
from map_reduce.execution.diagnostics.error_causes import Fault, is_rejected_result
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.diagnostics.worker_health import HEALTH, Verdict
from map_reduce.execution.failures import ItemsAlreadyEmitted, UserCodeFailure
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.operations.chunk_size import ITEMS_AT_FIRST, choose_length
from map_reduce.execution.operations.lazy_rows import LAZY_ROW_TYPES, keep_lazy
from map_reduce.execution.operations.record_steps import BAD_ITEMS_MAX, ItemSkipper, MapSections
from map_reduce.execution.shuffle.values_in_use import has_mutable_values
from map_reduce.execution.skipping.buffer_limit import BufferLimit
from map_reduce.execution.skipping.map_wrappers import trace_head
from map_reduce.execution.skipping.policy import BadRecordFilter, CheckLevel
from map_reduce.execution.skipping.record_marks import RecordMarks
from map_reduce.execution.skipping.rereading import Rereader
from map_reduce.execution.step_failures import StepFailure
from map_reduce.execution.tracking.progress import ProgressTracker, TraceRecord
from map_reduce.execution.user_code.map_errors import map_failure
from map_reduce.messages.tally import BadRecord
from map_reduce.readers.text.lines import Undecodable
from map_reduce.util.native import kinds_of

_UNREADABLE = frozenset((Undecodable, UnreadableInput))

ItemLists = Generator[list[Any], None, None]

SkipReport = Callable[[], None]
"""A callback that reports one bad record to the attempt's :class:`BadRecordFilter`."""


class SkipContext(NamedTuple):
    """The state and callbacks for skipping bad records during one pass over a split.

    Attributes:
        begin_unbatched: returns the task's steps in a form that uses no batches.
        is_narrow: whether unused columns are omitted, so that a bad row has to be reread in full.
        limit: the maximum number of pairs that the task needs, or None if it needs all of them.
        note: traces each record and batch for crash reports. None if tracing is off, or if the head
            does its own tracing.
    """

    bad_records: BadRecordFilter
    tracker: ProgressTracker
    begin_unbatched: Callable[[], MapSections]
    new_rereader: Callable[[], Rereader]
    is_narrow: bool
    limit: int | None
    note: TraceRecord | None


class _Run:
    """The state of one stream of records through the head of a map function.

    Attributes:
        wanted: the stream ends after the record that brings the number of items to this value.
        start: the index of the current record's first item. Negative if the record cannot be
            rolled back, because some of its items were already emitted or reported.
        counters: a snapshot of the user's counters from before the current record.
        has_failed: whether this repeat is the second try of a record that has failed.
        needs_repeat: whether the current record has failed and has to be mapped again.
    """

    def __init__(self, wanted: int, is_repeat: bool = False, has_failed: bool = False) -> None:
        self.wanted = wanted
        self.is_repeat = is_repeat
        self.has_failed = has_failed
        self.needs_repeat = False
        self.items: list[Any] = []
        self.start = 0
        self.current: Any = None
        self.counters: dict[str, int] = {}
        self.is_exhausted = False

    def feed(self, inputs: Iterator[Any], skipper: ItemSkipper) -> Iterator[Any]:
        """Yield the inputs, recording the item offset and the counters at the start of each.

        The stream ends after a record that has bad items.
        """
        items = self.items
        wanted = self.wanted
        bad_items = skipper.bad_items
        counters = skipper.counters
        for given in inputs:
            if counters:
                self.counters = counters.copy()
            self.current = given
            yield given
            if bad_items or self.start < 0 or (start := len(items)) >= wanted:
                return
            self.start = start
        self.is_exhausted = True


class GoodRecords:
    """Runs a map function's per-record steps, and produces the items of the successful records.

    Args:
        report: runs a callback that reports a bad record, either immediately or later.
        marks: if given, receives the record of each item.

    Attributes:
        is_exhausted: whether the last call of :meth:`take` reached the end of its inputs.
    """

    def __init__(
        self,
        steps: MapSections,
        context: SkipContext,
        report: Callable[[SkipReport], None],
        marks: RecordMarks | None = None,
    ) -> None:
        self.is_exhausted = False
        self._marks = marks
        self._steps = steps
        self._context = context
        self._bad_records = context.bad_records
        self._report = report
        self._length = 1
        self._skipper = steps.skipper or ItemSkipper()
        self._skipper.counters = self._bad_records.counters
        # The run that is currently consuming the inputs.
        self._run = _Run(0)

    @cached_property
    def _create_rereader(self) -> Rereader:
        return self._context.new_rereader()

    def inputs(
        self, cursor: SplitCursor, keys: Iterator[Any], records: Iterator[Any]
    ) -> Iterator[Any]:
        """Return the head's inputs for the cursor's batch, omitting records known to be bad."""
        values = cursor.batch.values
        inputs = zip(keys, records, strict=False) if self._steps.is_keyed else records
        has_unreadable = isinstance(values, list) and not _UNREADABLE.isdisjoint(kinds_of(values))
        if has_unreadable or cursor.batch.is_live or self._bad_records.has_known:
            return filter(partial(self._admit, cursor), inputs)
        return inputs

    def _admit(self, cursor: SplitCursor, given: Any) -> bool:
        bad_records = self._bad_records
        record = given[1] if self._steps.is_keyed else given
        known = bad_records.known("map", cursor.position) if bad_records.has_known else None
        if known is not None:
            bad = known.bad
        elif type(record) is Undecodable:
            bad = BadRecord(cursor.name(), format_value(record.data), record.reason)
        elif type(record) is UnreadableInput:
            bad = BadRecord(cursor.name(), "", record.reason)
        else:
            return True
        self._report(partial(bad_records.skip, "map", bad, cursor.task_input(), known))
        if defaults := self._list_defaults(given):
            self._run.items += defaults
            self._run.start = len(self._run.items)
        return False

    def _list_defaults(self, given: Any) -> list[Any]:
        return [] if self._steps.defaults is None else [*self._steps.defaults([given])]

    def take(self, cursor: SplitCursor, inputs: Iterator[Any], enough: int | None) -> ItemLists:
        """Map the next few records, and yield lists of their items.

        Mapping stops after a bad record, or once ``enough`` items have been produced.

        Raises:
            UserCodeFailure: skipping the record would not help, or is not allowed.
        """
        bad_records = self._bad_records
        self.is_exhausted = False
        is_single = self._context.limit is not None or bad_records.caution is CheckLevel.ALL
        run = _Run(1 if is_single else min(self._length, enough or self._length))
        self._run = run
        start_s = time.perf_counter()
        rehearses = bad_records.caution > CheckLevel.NONE and not self._skipper.levels
        failures = HEALTH.failures
        failure = yield from self._map(cursor, inputs, run, rehearses)
        self.is_exhausted = run.is_exhausted
        if run.items:
            # A step with call limits has recorded the success when its call ended.
            if bad_records.can_repeat:
                HEALTH.record_success(failures)
            bad_records.doubts.record_success("map")
            if not (self._steps.batchers or self._skipper.bad_items):
                bad_records.doubts.record_working_process()
            if not is_single and (enough is None or self._length < enough):
                self._length = choose_length(run.items, start_s)
        if failure is None:
            self._skipper.flush()
        if run.items:
            yield run.items
        if failure is None:
            return
        if self._needs_rerun(cursor, run, failure):
            yield from self._repeat(cursor, run.current, rehearses, has_failed=True)
        elif self._report_failure(cursor, failure, is_repeated=False):
            yield self._list_defaults(run.current)

    def _map(
        self, cursor: SplitCursor, inputs: Iterator[Any], run: _Run, rehearses: bool
    ) -> Generator[list[Any], None, UserCodeFailure | None]:
        """Collect items in ``run.items``, yielding them early if the buffer overflows.

        Returns the failure of the last record, or None if no record failed.

        Args:
            rehearses: whether a record with too many items first gets a trial run, whose items are
                discarded, to check whether it fails.
        """
        bad_records = self._bad_records
        tracker = self._context.tracker
        items = run.items
        note = self._context.note
        head = self._steps.head if note is None else partial(trace_head, self._steps, cursor, note)
        skipper = self._skipper
        skipper.skip = partial(self._skip_item, cursor, run)
        skipper.report = partial(self._report_item, cursor, run)
        fed = run.feed(inputs, skipper)
        if self._marks is not None:
            fed = self._marks.track(fed, items, self._iter_numbers(cursor, inputs, run))
        stream = head(keep_lazy(inputs, fed))
        length = run.wanted + ITEMS_AT_FIRST
        limit = BufferLimit(self._context.limit)
        while True:
            start_s = time.perf_counter()
            before = len(items)
            outer = tracker.origin, tracker.locate
            tracker.origin, tracker.locate = cursor.origin, cursor.locate
            try:
                items += islice(stream, length)
                if len(items) < before + length:
                    return None
                length = choose_length(items[before:], start_s)
                is_full = run.start < 0 or limit.is_reached(len(items) - run.start, items[-1])
                if not (is_full and bad_records.can_repeat):
                    continue
                if rehearses:
                    _run_trial(stream, run)
            except BaseException as error:
                if skipper.is_reporting:
                    raise
                del stream
                return self._fail(cursor, run, error)
            finally:
                tracker.origin, tracker.locate = outer
            if rehearses:
                bad_records.restore_counters(run.counters)
            else:
                run.start = -1
                skipper.flush()
            yield items[:]
            items.clear()
            if rehearses:
                yield from self._repeat(cursor, run.current, rehearses=False, has_failed=False)
                return None

    def _iter_numbers(self, cursor: SplitCursor, inputs: Iterator[Any], run: _Run) -> Iterator[int]:
        """Return the numbers of the records that a run takes from ``inputs``."""
        has_gaps = self._steps.can_omit_rows and type(inputs) in LAZY_ROW_TYPES
        if has_gaps or run.is_repeat or type(inputs) in (filter, takewhile):
            return iter(lambda: cursor.number, None)
        # Counting is much faster than asking the cursor for each record.
        return count(cursor.number + 1)

    def _fail(self, cursor: SplitCursor, run: _Run, error: BaseException) -> UserCodeFailure | None:
        """Roll back the current record's items and counters, and return its failure.

        Return None if the record is handed over to a new worker.
        """
        failure = map_failure(cursor, error)
        if isinstance(error, StepFailure):
            # Clearing the frames closes the earlier steps' generators, which then update their item
            # counts.
            clear_frames(error.__traceback__)
        # The record can be mapped again, so its failure counts only when it is reported.
        match HEALTH.judge(failure.original, counts=False, is_fatal=not failure.is_skippable):
            case Verdict.HAND_OVER if run.start >= 0 and self._hand_over(cursor):
                self._roll_back(run)
                return None
            case Verdict.HAND_OVER | Verdict.FAIL:
                raise failure
            case _ if run.start < 0:
                raise failure if self._skipper.levels else ItemsAlreadyEmitted(failure)
            case _:
                self._roll_back(run)
                return failure

    def _roll_back(self, run: _Run) -> None:
        del run.items[run.start :]
        self._skipper.bad_items.clear()
        self._bad_records.restore_counters(run.counters)

    def _hand_over(self, cursor: SplitCursor) -> bool:
        """Release the current record to a new worker. Return False if that is impossible."""
        window = self._context.tracker.window
        return self._bad_records.release_from(window, cursor.number, is_handover=True)

    def _skip_item(self, cursor: SplitCursor, run: _Run, failed: BaseException, level: int) -> bool:
        """Try to skip a single item, as the ``skip`` callback of an :class:`ItemSkipper`.

        A record that will be mapped again, here or in another worker, is aborted to save calls.
        """
        bad_records = self._bad_records
        failure = map_failure(cursor, failed)
        failure.is_separated = True
        is_whole = run.start >= 0
        if not failure.is_skippable or (is_whole and self._needs_rerun(cursor, run, failure)):
            return False
        window = self._context.tracker.window
        can_move = is_whole and bad_records.can_repeat and window.can_release_from(cursor.number)
        if not bad_records.is_conclusive(failure, can_move=can_move):
            return False
        failure.is_additional_item = not (
            bad_records.can_repeat or (is_whole and not self._skipper.bad_items)
        )
        # The record cannot be rolled back once its bad items have been reported.
        if len(self._skipper.bad_items) + 1 >= BAD_ITEMS_MAX:
            run.start = -1
        self._skipper.add(failure, level)
        return True

    def _needs_rerun(self, cursor: SplitCursor, run: _Run, failure: UserCodeFailure) -> bool:
        """Return whether a failed record must be mapped again.

        This is necessary to confirm the error, or to report the record with all of its columns.
        """
        if not (run.is_repeat or run.needs_repeat or is_rejected_result(failure.original)):
            record = "map", identify_record(cursor)
            needs_confirmation = self._bad_records.needs_second_try(record, failure)
            children = self._context.tracker.killed_children
            if self._bad_records.can_repeat and children.wait_for_second_try(failure.original):
                needs_confirmation = True
            run.needs_repeat = needs_confirmation or self._context.is_narrow
        return run.needs_repeat

    def _repeat(
        self, cursor: SplitCursor, given: Any, rehearses: bool, has_failed: bool
    ) -> ItemLists:
        """Map the current record again, rereading it if it is incomplete or mutable."""
        inputs = iter([given])
        run = _Run(1, is_repeat=True, has_failed=has_failed)
        if self._context.is_narrow or has_mutable_values([given]):
            cursor, batches = self._create_rereader.read(cursor.number, cursor.number + 1)
            inputs = self.inputs(cursor, *next(batches))
        self._context.tracker.is_alive = True
        counted = [(step, step.items_out) for step in self._steps.counts]
        self._skipper.start_repeat()
        failure = yield from self._map(cursor, inputs, run, rehearses)
        first = failure or next(iter(self._skipper.bad_items), None)
        self._context.tracker.killed_children.end_second_try(first.original if first else None)
        if failure is None:
            self._bad_records.doubts.record_success("map")
            self._skipper.flush()
            yield run.items
        else:
            # The first try has already counted these items.
            for step, items_out in counted:
                step.items_out = items_out
            if self._report_failure(cursor, failure, is_repeated=has_failed):
                yield self._list_defaults(given)

    def _report_item(self, cursor: SplitCursor, run: _Run, failure: UserCodeFailure) -> None:
        # After an error that might be transient, the output must not be cached. Normally the cache
        # would omit just this record, but its good items stay.
        self._bad_records.is_storable &= failure.fault is Fault.RECORD
        self._submit(cursor, failure, run.has_failed)

    def _report_failure(
        self, cursor: SplitCursor, failure: UserCodeFailure, is_repeated: bool
    ) -> bool:
        """Report a bad record. If the worker is broken, release the record and return False."""
        bad_records = self._bad_records
        window = self._context.tracker.window
        number = cursor.number
        can_move = window.can_release_from(number)
        if not bad_records.is_conclusive(failure, can_move=can_move):
            if not (can_move and bad_records.release_from(window, number)):
                raise failure
            return False
        self._submit(cursor, failure, is_repeated)
        return True

    def _submit(self, cursor: SplitCursor, failure: UserCodeFailure, is_repeated: bool) -> None:
        """Pass on the report of a conclusive failure at the current record."""
        bad_records = self._bad_records
        given = cursor.task_input()
        record = identify_record(cursor)
        is_confirmed = is_repeated and bad_records.doubts.is_confirmed_by_retry(
            "map", record, failure, cursor.number
        )
        bad_records.expect(failure)
        self._report(
            partial(bad_records.failed, "map", record, failure, given, is_confirmed, cursor.number)
        )


def _run_trial(stream: Iterator[Any], run: _Run) -> None:
    """Finish mapping the current record only to check for errors, and discard its items."""
    del run.items[run.start :]
    # A negative start makes the stream end after this record.
    run.start = -1
    try:
        deque(stream, maxlen=0)
    finally:
        run.start = len(run.items)


def identify_record(cursor: SplitCursor) -> int | str:
    """Return an identifier for the current record that is the same on every node.

    Records in files are identified by name, because positions shift on a node that cannot read an
    earlier file of the split.
    """
    return cursor.name() if cursor.batch.path else cursor.position
