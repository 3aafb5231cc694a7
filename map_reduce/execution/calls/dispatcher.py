"""Schedules the calls of one map attempt on the event loop (see also ``caller.py``).

If the attempt is preempted, no more records are admitted ahead of the map loop. Once the loop has
caught up, the remaining records are released as in any attempt
(``execution/tracking/work_stealing.py``).
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from typing import NamedTuple

from map_reduce.errors import JobCancelledError
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.batch_search import (
    BadItemSearch,
    CulpritSearch,
    check_failed_batch,
    conclude_search,
)
from map_reduce.execution.calls.caller import RECORDS_PER_ROUND, CallRunner
from map_reduce.execution.calls.function import FailedItem, ManagedFunction
from map_reduce.execution.calls.inline import ScriptInvoker
from map_reduce.execution.calls.invocation import Invoker
from map_reduce.execution.calls.item_changes import ResultWatch
from map_reduce.execution.calls.journal import JournalWriter
from map_reduce.execution.calls.outcomes import RecordCall, is_job_wide_error
from map_reduce.execution.calls.rate_limiter import Pacer
from map_reduce.execution.calls.read_ahead import ReadAhead, RecordGroups
from map_reduce.execution.calls.reorder_buffer import ReorderBuffer
from map_reduce.execution.diagnostics.symptoms import find_declaration
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.failures import CallsHandedOverError, CallsMovedError
from map_reduce.execution.shuffle.snapshots import ItemSnapshot
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages.calls import Allowance, CallLimits
from map_reduce.messages.tally import Failures, Handover

JOURNAL_BYTES_MAX = 16 << 20

SETTLE_S_MAX = 2.0
"""Maximum time that a failing attempt waits for its calls in flight, to save their results.

If its task can run again, it waits until they have finished.
"""


class DispatchRules(NamedTuple):
    """The settings of a :class:`Dispatcher`.

    Attributes:
        records: the attempt's number of records, as far as it is known at the start.
        journal_s: the interval at which the journal is passed to the node.
        stops_at_error: whether a failed record fails the job, which makes later calls unnecessary.
        can_move: as in ``CallWork``.
        limits: those of the step.
    """

    allowance: Allowance
    records: int
    timeout_s: float
    journal_s: float
    stops_at_error: bool
    can_move: bool = False
    limits: CallLimits = CallLimits()


class Dispatcher(CallRunner):
    """Admits the records of a split in order, runs their calls, and journals the outcomes.

    Attributes:
        handovers: the records that have had calls but no outcome. Complete once :meth:`run` ends.
        is_repeated: set before :meth:`end` if the attempt has failed, and its task can run again.
    """

    def __init__(
        self,
        managed: ManagedFunction,
        rules: DispatchRules,
        tracker: ProgressTracker,
        invoker: Invoker | ScriptInvoker,
        pacer: Pacer,
        journal: JournalWriter,
        buffer: ReorderBuffer,
        search: BadItemSearch,
        culprits: CulpritSearch,
    ) -> None:
        super().__init__(
            managed,
            rules.allowance,
            rules.timeout_s,
            tracker,
            invoker,
            pacer,
            can_move=rules.can_move,
            skips=not rules.stops_at_error,
            limits=rules.limits,
        )
        self.handovers: list[Handover] = []
        self.is_repeated = False
        # The records whose calls have started, and that have no outcome yet.
        self._unfinished: set[RecordCall] = set()
        self._rules = rules
        self._journal = journal
        self._buffer = buffer
        self._search = search
        self._culprits = culprits
        self._results = ResultWatch(rules.limits.step)
        self._unread = rules.records
        # The last record whose error is expected to end the attempt.
        self._fatal_number = -math.inf

    @property
    def _is_admitting(self) -> bool:
        # The map loop can skip even such a record, as after SystemExit, and then needs the next.
        return not self._is_ending and self._buffer.needed > self._fatal_number

    def _count_admissible(self) -> int:
        return max(0, self._unread) if self._is_admitting and not self._buffer.is_closed else 0

    def _fail(self, error: BaseException) -> None:
        self._buffer.fail(error)

    async def run(
        self, groups: RecordGroups, thread: Executor, needs_call: Callable[[RecordCall], bool]
    ) -> None:
        """Admit records and run their calls until :meth:`end` is called.

        Args:
            thread: the executor in which ``groups`` is advanced.
            needs_call: called once for each record when it is admitted.

        Raises:
            MapReduceError, OSError: the records cannot be read, or a journal cannot be written.
        """
        records = ReadAhead(groups, thread, self.wake)
        flushed_s = time.monotonic()
        try:
            while not self._is_ending:
                if self._tracker.is_stopped and isinstance(self._invoker, ScriptInvoker):
                    # An inline attempt has no process that could be killed, so it has to stop
                    # itself.
                    raise JobCancelledError("the attempt was stopped")
                self._allowance = self._tracker.allowance or self._allowance
                self._apply_preemption(records.peek())
                for _ in range(RECORDS_PER_ROUND):
                    if (upcoming := records.peek()) is None or not self._can_admit(upcoming):
                        break
                    records.advance()
                    self._admit(upcoming, needs_call)
                else:
                    self.wake()
                is_due = time.monotonic() - flushed_s >= self._rules.journal_s
                if is_due or self._journal.size_bytes >= JOURNAL_BYTES_MAX:
                    self._journal.flush()
                    flushed_s = time.monotonic()
                self.beats += self._buffer.is_awaited
                await self._await_change()
            await self._settle()
        finally:
            records.close()
            self.handovers += (
                Handover(call.number, call.calls_made, call.has_declared)
                for call in self._unfinished
                if call.calls_made
            )
            self._cancel_calls()
            self._journal.flush()

    async def _settle(self) -> None:
        """Wait for the calls in flight, so that the next attempt does not repeat them."""
        deadline_s = time.monotonic() + SETTLE_S_MAX
        while self._in_flight and (self.is_repeated or time.monotonic() < deadline_s):
            self.beats += 1
            await self._await_change()
        # A new worker would make a retry immediately, so its backoff delay has to pass here.
        while HEALTH.needs_replacement and (self._in_flight or self._backing_off):
            self.beats += 1
            await self._await_change()

    def _apply_preemption(self, upcoming: RecordCall | None) -> None:
        """Stop calls from running ahead of the map loop while the attempt is preempted.

        They can run ahead again once the preemption is over.
        """
        if upcoming is None:
            return
        buffer = self._buffer
        window = self._tracker.window
        if self._tracker.is_preempted:
            buffer.is_draining = True
            window.reserve_records_before(upcoming.number)
        elif buffer.is_draining:
            buffer.is_draining = not window.reserve_records_before(math.inf)

    def _can_admit(self, call: RecordCall) -> bool:
        if not self._is_admitting:
            return False
        # A record with a restored outcome needs no call, so it can be admitted without a quota.
        if call.is_restored:
            return not self._buffer.is_closed or self._buffer.has_capacity_for(call.number)
        return self._has_quota and self._buffer.has_capacity_for(call.number)

    def _admit(self, call: RecordCall, needs_call: Callable[[RecordCall], bool]) -> None:
        self._unread -= 1
        if needs_call(call):
            self._unfinished.add(call)
            self._begin(call)
        else:
            self._deliver(call)

    async def _complete(self, call: RecordCall) -> bool:
        if not isinstance(call, BatchCall) or self._rules.stops_at_error:
            return await super()._complete(call)
        if self._culprits.omit_known(call):
            return True
        # Do not search for a bad item if ``calls_max`` is set, because the search could use up the
        # calls that later batches need.
        can_search = self._rules.allowance.total is None
        if can_search and self._culprits.batches_left:
            subsets = self._culprits.iter_single_calls(call)
            return await self._call_subsets(call, subsets, lambda _: False)
        originals = ItemSnapshot(call.item) if can_search and len(call.missing) > 1 else None
        if not await super()._complete(call):
            return False
        if call.error is None:
            self._search.failed_probes = 0
        elif find_declaration(call.error):
            # This worker has retired, so the search has to wait for the next one.
            if can_search and len(call.missing) > 1:
                HEALTH.mark_inconclusive(call.error)
            return True
        elif self._search.can_blame_item(call.raised):
            if originals is not None:
                subsets = self._search.iter_subset_calls(call, originals.restore)
                # Do not retry a bad item, because the whole batch has already been retried.
                if not await self._call_subsets(call, subsets, self._search.can_blame_item):
                    return False
            if not HEALTH.is_inconclusive(call.error):
                if can_search:
                    conclude_search(call)
                else:
                    call.keep_good_parts()
        if can_search and call.error is not None and HEALTH.is_tracked:
            check_failed_batch(call)
        return True

    async def _call_subsets(
        self,
        batch: BatchCall,
        subsets: Iterator[BatchCall],
        needs_no_retry: Callable[[BaseException], bool],
    ) -> bool:
        """Run the calls for subsets of a batch. Return False if the runner stops first."""
        for subset in subsets:
            if not await self._call(subset, needs_no_retry):
                return False
            if HEALTH.is_declared(subset.error):
                self._culprits.abort_batch(batch, subset)
                break
            self._journal_partial_results(subset, batch)
        return True

    def _journal_partial_results(self, subset: BatchCall, batch: BatchCall) -> None:
        """Journal the results for a subset of a batch immediately, so that they survive a stop."""
        if subset.error is None and subset.digest:
            for row in subset.to_rows():
                self._journal.add(row)
        batch.printed += subset.printed
        batch.size_bytes += subset.size_bytes

    def _deliver(self, call: RecordCall) -> None:
        rows = call.to_rows()
        for row in rows:
            self._journal.add(row)
        # The result is journaled first, because its call has been paid for.
        if call.error is None and self._managed.changes is not None:
            good = (one for one in call.list_items() if type(one.result) is not FailedItem)
            call.error = self._managed.changes.find_lost_change(good)
        # A step with dedupe pickles each result, instead of holding it.
        if call.error is None and not (call.is_restored or self._managed.dedupes):
            call.error = self._results.add(call.result)
        if call.error is not None and (self._rules.stops_at_error or is_job_wide_error(call.error)):
            self._fatal_number = max(self._fatal_number, call.number)
        if not isinstance(call.error, CallsMovedError | CallsHandedOverError):
            self._unfinished.discard(call)
            self._count_outcome(call)
            # Another node would repeat the calls of a record whose outcome is not journaled.
            self._held.can_move &= bool(rows) or call.is_restored
        self._buffer.put(call)

    def _count_outcome(self, call: RecordCall) -> None:
        self._finished += call.length
        if failed := call.count_failed():
            # If only some items of a batch have failed, the map loop describes their errors.
            first = "" if call.error is None else self._failures.first or call.describe_error()
            self._failures += Failures(failed, first)
