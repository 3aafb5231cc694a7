"""Converts the outcome of an item's calls into the response that its call stream sends."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.errors import BadPairError, MapReduceError, TaskTimeoutError
from map_reduce.execution.batches import Batch
from map_reduce.execution.calls.invocation import CallTimeoutError
from map_reduce.execution.calls.outages import looks_like_outage
from map_reduce.execution.calls.outcomes import RecordCall, is_final
from map_reduce.execution.failures import UserCodeFailure, to_failed_outcome
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.outputs.item_writers import ItemWriter
from map_reduce.execution.outputs.result_writer import INLINE_BYTES_MAX
from map_reduce.execution.step_failures import StepFailure
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages.call_streams import CallStreamItem, ItemOutcome
from map_reduce.messages.calls import FailureStreak
from map_reduce.messages.identifiers import UNCHECKED
from map_reduce.messages.splits import BlockRef
from map_reduce.messages.tally import Handover, Tally
from map_reduce.messages.work import (
    AttemptId,
    Counts,
    Failed,
    KeptOutput,
    MapOutput,
    OutputPart,
    StartAttempt,
)

_ONE_RESULT = Counts(records_in=1, records_out=1)
_NO_RESULT = Counts(records_in=1)


class ReceivedItem(NamedTuple):
    """An item that was sent to a call stream. A large item's pickle is in the file ``path``."""

    item: CallStreamItem
    path: Path | None

    @property
    def number(self) -> int:
        return self.item.split.first_index

    def read(self) -> Batch:
        """Unpickle a fresh copy of the item, as a batch of one. Raises InputUnreadableError."""
        return next(read_batches(self.item.split, self.path))


class ResponseBuilder:
    """Builds the responses for a call stream's items. ``run_call_stream`` describes the
    arguments."""

    def __init__(
        self,
        loop: LoopFunction,
        order: StartAttempt,
        output: Path,
        tracker: ProgressTracker,
        node: str,
    ) -> None:
        self._loop = loop
        self._order = order
        self._output = output
        self._tracker = tracker
        self._node = node
        self._writer = ItemWriter(output, digests=False)

    def conclude(self, fed: ReceivedItem, call: RecordCall) -> ItemOutcome:
        """Return an item's result, its failure, or a report that it was skipped. Raises OSError."""
        if call.error is not None:
            cursor = self._create_cursor(fed)
            failure = cursor.step_failure(
                StepFailure(self._loop.label, fed.read().values[0], call.error)
            )
            failure.is_final = is_final(call.error)
            failure.first_error = call.describe_first_error()
            failure.handovers = [Handover(cursor.position, call.calls_made, call.has_declared)]
            if failure.is_final and isinstance(call.error, CallTimeoutError):
                failure.kind = TaskTimeoutError
            return self._fail(fed, failure)
        try:
            return self._store(fed, call.result)
        except UserCodeFailure as unpicklable:
            failure = self._create_cursor(fed).failure(
                BadPairError, unpicklable.headline, unpicklable.original
            )
            failure.is_final = True
            return self._fail(fed, failure)

    def describe_unreadable(self, fed: ReceivedItem, error: MapReduceError) -> Failed:
        return to_failed_outcome(error, self._make_attempt_id(fed), self._node)

    def _store(self, fed: ReceivedItem, result: object) -> bytes | MapOutput:
        data = self._writer.encode_part([None], [result])
        if len(data) <= INLINE_BYTES_MAX:
            return data
        self._output.write_bytes(data)
        self._tracker.on_entry(str(fed.number), self._output)
        part = OutputPart(1, b"", BlockRef("", len(data), UNCHECKED))
        return MapOutput("", (), _ONE_RESULT, kept=KeptOutput(part))

    def _create_cursor(self, fed: ReceivedItem) -> SplitCursor:
        cursor = SplitCursor(fed.item.split, iter(()), ProgressTracker(), None, self._loop.label)
        cursor.batch = fed.read()
        return cursor

    def _fail(self, fed: ReceivedItem, failure: UserCodeFailure) -> MapOutput | Failed:
        if self._order.skipping is None or not failure.is_final:
            return failure.failed(self._make_attempt_id(fed), self._node)
        error = failure.original
        kind = (failure.kind if error is None else type(error)).__name__
        bad = replace(failure.bad_record(), kind=kind)
        tally = Tally((), 1, skipped=(bad,), errors=((kind, 1),), left_out=(fed.number,))
        streak = None
        if error is not None:
            is_outage = looks_like_outage(error, self._loop.retry)
            streak = FailureStreak(failures=1, outages=int(is_outage), error=bad.error)
        return MapOutput("", (), _NO_RESULT, tally, streak=streak)

    def _make_attempt_id(self, fed: ReceivedItem) -> AttemptId:
        return AttemptId(self._order.attempt.job_id, "map", fed.number, fed.item.failures)
