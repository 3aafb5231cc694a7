"""Runs the per-record steps of a map function, and skips the records that fail.

These steps are called the *head* of the function (see ``operations/record_steps.py``).

A record's items are buffered until the record has finished. If a step raises, the items are
discarded, the record's counter increments are rolled back, and a new stream resumes at the next
record. If an error needs confirmation, only that record is mapped again.

Items that take too much memory are emitted without waiting (``buffer_limit.py``). If their record
fails after that, the task has to restart with more :class:`CheckLevel`.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Generator, Iterator
from functools import cached_property, partial
from itertools import islice
from traceback import clear_frames
from typing import Any, NamedTuple

from map_reduce.execution.batches import UnreadableInput
from map_reduce.execution.diagnostics.error_causes import Fault, is_rejected_result
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.diagnostics.worker_health import HEALTH, Verdict
from map_reduce.execution.failures import ItemsAlreadyEmitted, UserCodeFailure
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.operations.chunk_size import ITEMS_AT_FIRST, choose_length
from map_reduce.execution.operations.lazy_rows import keep_lazy
from map_reduce.execution.operations.record_steps import (
    ItemSkipper,
    MapSections,
    estimate_sibling_items,
)
from map_reduce.execution.shuffle.values_in_use import has_mutable_values
from map_reduce.execution.skipping.buffer_limit import BufferLimit
from map_reduce.execution.skipping.map_wrappers import trace_head
from map_reduce.execution.skipping.policy import BadRecordFilter, CheckLevel, add_bad_item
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
        deliver: runs a report when its turn has come. A search can defer it further.
        failed_records: receives the numbers of the records that a search skips as a whole.
    """

    bad_records: BadRecordFilter
    tracker: ProgressTracker
    begin_unbatched: Callable[[], MapSections]
    new_rereader: Callable[[], Rereader]
    is_narrow: bool
    limit: int | None
    note: TraceRecord | None
    deliver: Callable[[SkipReport], None] = lambda report: report()
    failed_records: set[int] | None = None


class ItemsPosition(NamedTuple):
    """The position of a list of items, relative to the cursor's record.

    Attributes:
        first: the index of the list's first item within that record. It is negative if the list
            starts with items of earlier records.
        counters: the user's counters from before that record.
    """

    first: int
    counters: dict[str, int]


class _Run:
    """The state of one stream of records through the head of a map function.

    Attributes:
        wanted: the stream ends after the record that brings the number of items to this value.
        start: the index of the current record's first item. Negative if some were already emitted.
        emitted: the number of the current record's items that were already emitted.
        counters: a snapshot of the user's counters from before the current record.
        bad_items: the failures of individual items of the current record. The stream ends after a
            record that has any.
        needs_repeat: whether the current record has failed and has to be mapped again.
    """

    def __init__(self, wanted: int, is_repeat: bool = False) -> None:
        self.wanted = wanted
        self.is_repeat = is_repeat
        self.needs_repeat = False
        self.bad_items: list[UserCodeFailure] = []
        self.items: list[Any] = []
        self.start = 0
        self.emitted = 0
        self.current: Any = None
        self.counters: dict[str, int] = {}
        self.is_exhausted = False

    def locate_items(self) -> ItemsPosition:
        """Return the position of the buffered items."""
        index = self.emitted if self.start < 0 else -self.start
        # Indexes are not reproducible if bad items were omitted.
        return ItemsPosition(-len(self.items) if self.bad_items else index, self.counters)

    def feed(self, inputs: Iterator[Any], counters: dict[str, int]) -> Iterator[Any]:
        """Yield the inputs, recording the item offset and the counters at the start of each."""
        items = self.items
        wanted = self.wanted
        bad_items = self.bad_items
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

    Attributes:
        is_exhausted: whether the last call of :meth:`take` reached the end of its inputs.
        position: the position of the list that :meth:`take` has yielded last.
    """

    def __init__(
        self, steps: MapSections, context: SkipContext, report: Callable[[SkipReport], None]
    ) -> None:
        self.is_exhausted = False
        self.position = ItemsPosition(0, {})
        self._steps = steps
        self._context = context
        self._bad_records = context.bad_records
        self._report = report
        self._length = 1
        # The history matters here only if the map_batches steps are part of the head.
        self._history = steps.history if steps.batched is None else None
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
        rehearses = bad_records.caution > CheckLevel.NONE
        failures = HEALTH.failures
        failure = yield from self._map(cursor, inputs, run, rehearses)
        self.is_exhausted = run.is_exhausted
        if run.items:
            # A step with call limits has recorded the success when its call ended.
            if bad_records.can_repeat:
                HEALTH.record_success(failures)
            bad_records.doubts.record_success("map")
            if self._steps.batched is None and not run.bad_items:
                bad_records.doubts.record_working_process()
            if not is_single and (enough is None or self._length < enough):
                self._length = choose_length(run.items, start_s)
            self.position = run.locate_items()
            yield run.items
        if failure is None:
            self._report_bad_items(cursor, run, is_repeated=False)
        elif self._needs_rerun(cursor, run, failure):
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
        if (skipper := self._steps.skipper) is not None:
            skipper.skip = partial(self._skip_item, skipper, cursor, run)
            skipper.counters = bad_records.counters
            skipper.limit = self._context.limit
        fed = run.feed(inputs, bad_records.counters)
        if self._history is not None:
            fed = self._history.track_records(fed)
        stream = head(keep_lazy(inputs, fed))
        length = run.wanted + ITEMS_AT_FIRST
        limit = BufferLimit(self._context.limit)
        while True:
            start_s = time.perf_counter()
            count = len(items)
            outer = tracker.origin, tracker.locate
            tracker.origin, tracker.locate = cursor.origin, cursor.locate
            try:
                items += islice(stream, length)
                if len(items) < count + length:
                    if not (skipper and run.bad_items) or run.start < 0:
                        return None
                    is_kept = skipper.should_keep_good_pairs(items[run.start :])
                    return None if is_kept else self._fail(cursor, run, run.bad_items[0])
                length = choose_length(items[count:], start_s)
                is_full = run.start < 0 or limit.is_reached(len(items) - run.start, items[-1])
                if not (is_full and bad_records.can_repeat):
                    continue
                if rehearses:
                    _run_trial(stream, run)
            except BaseException as error:  # noqa: BLE001  the filter re-raises or records it
                del stream
                return self._fail(cursor, run, error)
            finally:
                tracker.origin, tracker.locate = outer
            self.position = run.locate_items()
            if rehearses:
                bad_records.restore_counters(run.counters)
                run.bad_items.clear()
            else:
                run.emitted = self.position.first + len(items)
                run.start = -1
            yield items[:]
            items.clear()
            if rehearses:
                yield from self._repeat(cursor, run.current, rehearses=False, has_failed=False)
                return None

    def _fail(self, cursor: SplitCursor, run: _Run, error: BaseException) -> UserCodeFailure | None:
        """Roll back the current record's items and counters, and return its failure.

        Return None if the record is handed over to a new worker.
        """
        failure = map_failure(cursor, error)
        if self._history is not None:
            self._history.record_failure(error)
        if isinstance(error, StepFailure):
            failure.items_lost = estimate_sibling_items(error, self._steps.counts)
            # Clearing the frames closes the earlier steps' generators, which then update their item
            # counts.
            clear_frames(error.__traceback__)
        # The record can be mapped again, so its failure counts only when it is reported.
        match HEALTH.judge(failure.original, counts=False, is_fatal=not failure.is_skippable):
            case Verdict.HAND_OVER if run.start >= 0 and self._hand_over(cursor):
                self._roll_back(run)
                run.bad_items.clear()
                return None
            case Verdict.HAND_OVER | Verdict.FAIL:
                raise failure
            case _ if run.start < 0:
                raise ItemsAlreadyEmitted(failure)
            case _:
                self._roll_back(run)
                return failure

    def _roll_back(self, run: _Run) -> None:
        del run.items[run.start :]
        self._bad_records.restore_counters(run.counters)

    def _hand_over(self, cursor: SplitCursor) -> bool:
        """Release the current record to a new worker. Return False if that is impossible."""
        window = self._context.tracker.window
        return self._bad_records.release_from(window, cursor.number, is_handover=True)

    def _skip_item(
        self,
        skipper: ItemSkipper,
        cursor: SplitCursor,
        run: _Run,
        failed: BaseException,
        items_lost: int,
    ) -> bool:
        """Try to skip a single item, as the ``skip`` callback of an :class:`ItemSkipper`.

        A record that will be mapped again is aborted immediately, to save calls.
        """
        failure = map_failure(cursor, failed)
        failure.items_lost = items_lost
        if self._needs_rerun(cursor, run, failure):
            return False
        is_skipped = add_bad_item(skipper, run.bad_items, failure)
        if is_skipped and self._history is not None:
            self._history.record_failure(failed)
        return is_skipped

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
        if self._history is not None:
            self._history.repeat_record()
        inputs = iter([given])
        run = _Run(1, is_repeat=True)
        if self._context.is_narrow or has_mutable_values([given]):
            cursor, batches = self._create_rereader.read(cursor.number, cursor.number + 1)
            inputs = self.inputs(cursor, *next(batches))
        self._context.tracker.is_alive = True
        counted = [(count, count.items_out) for count in self._steps.counts]
        failure = yield from self._map(cursor, inputs, run, rehearses)
        first = failure or next(iter(run.bad_items), None)
        self._context.tracker.killed_children.end_second_try(first.original if first else None)
        if failure is None:
            self._bad_records.doubts.record_success("map")
            self.position = run.locate_items()
            yield run.items
            self._report_bad_items(cursor, run, is_repeated=has_failed)
        else:
            # The first try has already counted these items.
            for count, items_out in counted:
                count.items_out = items_out
            if self._report_failure(cursor, failure, is_repeated=has_failed):
                yield self._list_defaults(given)

    def _report_bad_items(self, cursor: SplitCursor, run: _Run, is_repeated: bool) -> None:
        for failure in run.bad_items:
            failure.is_separated = True
            # After an error that might be transient, the output must not be cached. Normally the
            # cache would omit just this record, but its good items have already been emitted.
            self._bad_records.is_storable &= failure.fault is Fault.RECORD
            self._report_failure(cursor, failure, is_repeated)

    def _report_failure(
        self, cursor: SplitCursor, failure: UserCodeFailure, is_repeated: bool
    ) -> bool:
        """Report a bad record. If the worker is broken, release the record and return False."""
        bad_records = self._bad_records
        window = self._context.tracker.window
        number = cursor.number
        # A record whose good items have been emitted cannot move to another task.
        can_move = not failure.is_separated and window.can_release_from(number)
        if not bad_records.is_conclusive(failure, can_move=can_move):
            if not (can_move and bad_records.release_from(window, number)):
                raise failure
            return False
        given = cursor.task_input()
        record = identify_record(cursor)
        is_confirmed = is_repeated and bad_records.doubts.is_confirmed_by_retry(
            "map", record, failure, cursor.number
        )
        bad_records.expect(failure)
        is_probed = not is_confirmed and bad_records.doubts.needs_other_process(failure.fault)
        if is_probed and self._history is not None:
            self._history.repeat_record()
        if self._context.failed_records is not None and not failure.is_separated:
            self._context.failed_records.add(number)
        self._report(
            partial(bad_records.failed, "map", record, failure, given, is_confirmed, cursor.number)
        )
        return True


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
