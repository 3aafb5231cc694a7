"""Skips the bad items of a ``write``, without repeating a batch that has succeeded.

The planner gives such a write its own stage, so each record is one item. A failed batch is halved
until its bad items are found. Each half is reread, because the function can change its items::

    0 1 2 3 4 5 6 7     failed
    0 1 2 3             receipt
            4 5 6 7     failed
            4 5         failed
            4           receipt
              5         bad record
                6 7     receipt

Other tasks confirm a failure by running again, or with a probe whose output is discarded. Both
would repeat successful calls. So the invariant here is that **an attempt with receipts does not
fail**. If a failure needs another attempt, this attempt succeeds with the items before it, and
releases the rest. The new task starts at the failed item, and can be retried freely until that item
is written or confirmed as bad.

If the task cannot be divided, an unconfirmed failure counts against its item. Only a problem with
the worker or the node then fails the attempt.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

from map_reduce.counters import TaskFunction
from map_reduce.execution.diagnostics.error_causes import Fault
from map_reduce.execution.diagnostics.worker_health import HEALTH, Verdict
from map_reduce.execution.failures import RecordLocation, UserCodeFailure
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.operations.batch_meter import BatchMeter
from map_reduce.execution.operations.record_steps import MapSections
from map_reduce.execution.skipping.good_records import (
    GoodRecords,
    SkipContext,
    SkipReport,
    identify_record,
)
from map_reduce.execution.skipping.map_wrappers import trace_head
from map_reduce.execution.skipping.policy import CheckLevel
from map_reduce.execution.skipping.rereading import Rereader
from map_reduce.execution.step_failures import StepFailure
from map_reduce.execution.tracking.progress import BATCH_PHASE
from map_reduce.messages.tally import Handover

_Receipts = Iterator[Any]
"""The pairs that a task outputs, one for each successful call."""


def skip_bad_items(steps: MapSections, cursor: SplitCursor, context: SkipContext) -> TaskFunction:
    """Return the map function for a task of a ``write`` that skips bad items."""
    writer = _HalvingWriter(steps, cursor, context)

    def call(key: Any, record: Any) -> _Receipts:
        return writer.write(iter([key]), iter([record]))

    return TaskFunction(call, writer.finish, writer.write)


class _HalvingWriter:
    """Collects consecutive records into batches, writes them, and searches the failed ones."""

    def __init__(self, steps: MapSections, cursor: SplitCursor, context: SkipContext) -> None:
        [self._batcher] = steps.batchers
        self._steps = steps
        self._cursor = cursor
        self._context = context
        self._bad_records = context.bad_records
        self._window = context.tracker.window
        # The reports of the records that are known to be bad without a call.
        self._reports: list[SkipReport] = []
        self._good = GoodRecords(steps, context, self._reports.append)
        # The inputs of the incomplete batch, and the number of its first record.
        self._held: list[Any] = []
        self._held_from = 0
        self._meter = BatchMeter(self._batcher.size, self._batcher.bytes_max)
        # Each depth of the search has its own reader, which therefore only moves forward.
        self._rereaders: dict[int, Rereader] = defaultdict(context.new_rereader)
        self._is_stopped = False
        # The first record that is left to a new task, and the handover of that record.
        self._released: tuple[int, Handover | None] | None = None

    def write(self, keys: Iterator[Any], records: Iterator[Any]) -> _Receipts:
        """Take the cursor's next records, and write the batches that they complete."""
        cursor = self._cursor
        held = self._held
        meter = self._meter
        for given in self._good.inputs(cursor, keys, records):
            # A batch cannot span an omitted record, because it is reread as a range.
            if self._reports:
                yield from self._flush()
            if self._is_stopped:
                break
            if not held:
                self._held_from = cursor.number
                if self._writes_singly(self._held_from):
                    yield from self._write_item(cursor, given)
                    continue
            held.append(given)
            if len(held) == meter.check_at:
                yield from self._write_complete_batches()

    def finish(self) -> _Receipts:
        """Write the last batch, and release any records that need another attempt."""
        yield from self._flush()
        if self._released is not None:
            self._cursor.release_after_end(*self._released)

    def _writes_singly(self, first: int) -> bool:
        """Return whether the batch that starts at a record has only one item.

        All batches do while the attempt searches for an item that has crashed or broken a worker.
        """
        bad_records = self._bad_records
        is_searching = bad_records.caution is CheckLevel.ALL or first >= bad_records.unbatched_from
        return is_searching or self._batcher.size == 1

    def _write_complete_batches(self) -> _Receipts:
        while end := self._meter.find_end(self._held):
            yield from self._write_held(end)

    def _write_held(self, length: int) -> _Receipts:
        """Write the first ``length`` held inputs as a batch, unless the attempt has stopped."""
        inputs = self._held[:length]
        del self._held[:length]
        first = self._held_from
        self._held_from += length
        if not inputs or self._is_stopped:
            return
        if not self._writes_singly(first):
            yield from self._write_batch(self._cursor, inputs, first, depth=0)
            return
        # These inputs were read before the end of the previous batch was known.
        for number in range(first, first + length):
            if not self._is_stopped:
                yield from self._write_again(range(number, number + 1), depth=1)

    def _flush(self) -> _Receipts:
        """Write all held inputs, and then report the records that were omitted after them."""
        yield from self._write_complete_batches()
        self._meter.reset()
        yield from self._write_held(len(self._held))
        # After a stop, these records belong to another attempt.
        if not self._is_stopped:
            for report in self._reports:
                report()
        self._reports.clear()

    def _write_batch(
        self, cursor: SplitCursor, inputs: list[Any], first: int, depth: int
    ) -> _Receipts:
        """Write a batch that starts at record ``first``. If it fails, write its halves."""
        if (note := self._context.note) is not None:
            note(BATCH_PHASE, first, "a batch", "")
        try:
            receipts = [*self._call(inputs)]
        except StepFailure as error:
            failure = cursor.step_failure(error)
        else:
            yield from receipts
            return
        if not self._can_blame_item(failure, first):
            # The cursor is at the batch's last record, which must not be blamed.
            failure.location = RecordLocation(BATCH_PHASE, -1, "a batch", "")
            self._release_or_raise(failure, first)
            return
        numbers = range(first, first + len(inputs))
        middle = len(numbers) // 2
        for half in numbers[:middle], numbers[middle:]:
            if half and not self._is_stopped:
                yield from self._write_again(half, depth + 1)

    def _can_blame_item(self, failure: UserCodeFailure, first: int) -> bool:
        """Record a batch's failure, and return whether one of its items can have caused it."""
        can_move = self._window.can_release_from(first)
        is_fatal = failure.affects_whole_job
        verdict = HEALTH.judge(failure.original, is_fatal=is_fatal, can_move=can_move)
        return verdict is Verdict.BLAME_RECORD

    def _write_again(self, numbers: range, depth: int) -> _Receipts:
        """Reread a part of a failed batch, and write it."""
        cursor, batches = self._rereaders[depth].read(numbers.start, numbers.stop)
        inputs = _iter_inputs(batches, is_keyed=self._steps.is_keyed)
        if len(numbers) == 1:
            return self._write_item(cursor, next(inputs))
        return self._write_batch(cursor, [*inputs], numbers.start, depth)

    def _write_item(self, cursor: SplitCursor, given: Any) -> _Receipts:
        """Write the cursor's current record as a batch of one item, and skip it if that fails."""
        if (note := self._context.note) is None:
            call = self._call([given])
        else:
            call = trace_head(self._steps._replace(head=self._call), cursor, note, [given])
        try:
            receipts = [*call]
        except StepFailure as error:
            failure = cursor.step_failure(error)
        else:
            yield from receipts
            return
        self._handle_failed_item(cursor, failure)

    def _call(self, inputs: Iterable[Any]) -> _Receipts:
        """Pass a batch to the user's function. A failed call adds nothing to the counters."""
        counters = self._bad_records.snapshot_counters()
        failures = HEALTH.failures
        try:
            receipts = [*self._batcher.run([*inputs])]
        except StepFailure:
            self._bad_records.restore_counters(counters)
            raise
        HEALTH.record_success(failures)
        yield from receipts

    def _handle_failed_item(self, cursor: SplitCursor, failure: UserCodeFailure) -> None:
        """Skip the cursor's current record, or leave it to another attempt."""
        bad_records = self._bad_records
        doubts = bad_records.doubts
        number = cursor.number
        can_move = self._window.can_release_from(number)
        if not (failure.is_skippable and bad_records.is_conclusive(failure, can_move=can_move)):
            self._release_or_raise(failure, number)
            return
        if doubts.needs_other_process(failure.fault):
            if can_move:
                self._release(number)
                return
            # Only the first record of an attempt has no receipts before it.
            failure.is_final = number > self._window.first
        # Report the item itself, instead of a list that contains it.
        failure.items = ()
        # A probe would write the item, and discard its receipt.
        doubts.keeps_output = False
        bad_records.failed("map", identify_record(cursor), failure, cursor.task_input())
        if not doubts.are_confirmed:
            # The attempt will fail to request the confirmation, so it must write nothing more.
            self._stop()

    def _release_or_raise(self, failure: UserCodeFailure, number: int) -> None:
        """Leave the records from ``number`` on to a new task if that can help, or else fail."""
        can_move = self._window.can_release_from(number)
        is_fatal = failure.affects_whole_job and failure.fault is not Fault.NODE
        match HEALTH.judge(failure.original, counts=False, is_fatal=is_fatal):
            case Verdict.HAND_OVER if can_move:
                self._release(number, HEALTH.describe_handover(number))
                HEALTH.retire()
            case Verdict.BLAME_RECORD | Verdict.REPEAT_ELSEWHERE if can_move:
                self._release(number)
            case verdict:
                failure.record_number = number
                # A retry could only blame the record for an error that affects every record.
                failure.is_final = verdict is Verdict.FAIL and failure.fault is Fault.RECORD
                raise failure

    def _release(self, number: int, handover: Handover | None = None) -> None:
        self._released = number, handover
        self._stop()

    def _stop(self) -> None:
        """Stop reading and writing. :meth:`finish` is called next."""
        self._is_stopped = True
        self._window.end_early()


def _iter_inputs(
    batches: Iterator[tuple[Iterator[Any], Iterator[Any]]], *, is_keyed: bool
) -> Iterator[Any]:
    """Yield the items of a cursor's batches."""
    for keys, records in batches:
        for key, record in zip(keys, records, strict=False):
            yield (key, record) if is_keyed else record
