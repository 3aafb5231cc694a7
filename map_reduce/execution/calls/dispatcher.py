"""Makes the calls of one attempt, on the event loop.

    records ──▶ admitted ──▶ waiting for the rate ──▶ in flight ──▶ an outcome, and a journal's row
                                    ▲                     │
                                    └─── backing off ◀────┘

A record counts against the allowance until it has an outcome. So if a service fails, its records
wait, and no further ones are begun.

If the attempt is preempted, no further record is admitted ahead of the map loop. When that has
caught up, the rest is given back as in any attempt (``work_stealing.py``).
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from map_reduce.counters import serve_call
from map_reduce.execution.calls.backoff import choose_wait_s
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.invocation import Invoker
from map_reduce.execution.calls.journal import JournalWriter
from map_reduce.execution.calls.outcomes import RecordCall, is_about_the_job
from map_reduce.execution.calls.pacing import CHECK_S, Pacer
from map_reduce.execution.calls.printing import collect_printed
from map_reduce.execution.calls.reorder_buffer import ReorderBuffer
from map_reduce.execution.progress import ProgressTracker
from map_reduce.messages.calls import Allowance, CallStatus

JOURNAL_BYTES_MAX = 16 << 20

RECORDS_PER_ROUND = 100
"""After so many admissions, the calls get their turn on the event loop."""

SETTLE_S_MAX = 2.0
"""How long an attempt that fails waits for its other calls, so that their results are kept."""


class DispatchRules(NamedTuple):
    """The settings of a dispatcher.

    Attributes:
        records: how many records it has, as far as is known at its start.
        journal_s: the time between two journals.
        stops_at_error: whether a failed record fails the job, so that no later one is needed.
    """

    allowance: Allowance
    records: int
    timeout_s: float
    journal_s: float
    stops_at_error: bool


class Dispatcher:
    """Admits records and calls their function. Only :meth:`status` is for other threads."""

    def __init__(
        self,
        managed: ManagedFunction,
        rules: DispatchRules,
        tracker: ProgressTracker,
        invoker: Invoker,
        pacer: Pacer,
        journal: JournalWriter,
        buffer: ReorderBuffer,
    ) -> None:
        self.beats = 0
        self._managed = managed
        self._rules = rules
        self._tracker = tracker
        self._invoker = invoker
        self._pacer = pacer
        self._journal = journal
        self._buffer = buffer
        self._allowance = rules.allowance, time.monotonic()
        self._admitted: set[asyncio.Task[None]] = set()
        self._unread = rules.records
        self._in_flight = self._waiting = self._started = self._retried = 0
        self._changed = asyncio.Event()
        self._is_admitting = True
        self._is_ending = False

    def status(self) -> CallStatus:
        allowance = self._allowance[0]  # first: the numbers that follow must not be older
        started = self._started  # so a record that waits is not one of these calls
        admitted = len(self._admitted)
        can_admit = self._is_admitting and not self._buffer.is_closed
        return CallStatus(
            allowance,
            admitted=admitted,
            in_flight=self._in_flight,
            waiting=self._waiting,
            wanted=admitted + (max(0, self._unread) if can_admit else 0),
            started=started,
            retried=self._retried,
            beats=self.beats,
        )

    def wake(self) -> None:
        """Look again whether a record can be admitted."""
        self._changed.set()

    def end(self) -> None:
        """Begin no further call, and let :meth:`run` return."""
        self._is_admitting, self._is_ending = False, True
        self.wake()

    async def run(
        self, records: Iterator[RecordCall], restore: Callable[[RecordCall], bool]
    ) -> None:
        """Work until :meth:`end` is called. ``restore`` takes an outcome from a journal, if it can.

        Raises:
            MapReduceError, OSError: the records cannot be read, or a journal cannot be written.
        """
        upcoming, flushed_s = next(records, None), time.monotonic()
        try:
            while not self._is_ending:
                self._allowance = self._tracker.allowance or self._allowance
                if upcoming is not None:
                    self._follow_preemption(upcoming)
                for _ in range(RECORDS_PER_ROUND):
                    if upcoming is None or not self._can_admit(upcoming):
                        break
                    self._admit(upcoming, restore)
                    upcoming = next(records, None)
                else:
                    self.wake()
                is_due = time.monotonic() - flushed_s >= self._rules.journal_s
                if is_due or self._journal.size_bytes >= JOURNAL_BYTES_MAX:
                    self._journal.flush()
                    flushed_s = time.monotonic()
                self.beats += self._buffer.is_awaited
                await self._await_change()
            deadline_s = time.monotonic() + SETTLE_S_MAX
            while self._in_flight and time.monotonic() < deadline_s:
                await self._await_change()
        finally:
            for task in self._admitted:
                task.cancel()
            self._journal.flush()

    def _follow_preemption(self, upcoming: RecordCall) -> None:
        """Stop admitting records ahead of the map loop, or begin that again."""
        buffer, window = self._buffer, self._tracker.window
        if self._tracker.is_preempted:
            buffer.is_draining = True
            window.keep_before(upcoming.number)
        elif buffer.is_draining:
            buffer.is_draining = not window.keep_before(math.inf)

    async def _await_change(self) -> None:
        timer = asyncio.get_running_loop().call_later(CHECK_S, self.wake)
        await asyncio.sleep(0)  # an event that is set would let no other task run
        await self._changed.wait()
        self._changed.clear()
        timer.cancel()

    def _can_admit(self, call: RecordCall) -> bool:
        has_share = len(self._admitted) < self._allowance[0].calls
        return self._is_admitting and has_share and self._buffer.has_room_for(call.number)

    def _admit(self, call: RecordCall, restore: Callable[[RecordCall], bool]) -> None:
        self._unread -= 1
        if restore(call):
            self._deliver(call)
            return
        task = asyncio.ensure_future(self._complete(call))
        self._admitted.add(task)
        task.add_done_callback(self._release)

    def _release(self, task: asyncio.Task[None]) -> None:
        self._admitted.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._buffer.fail(error)
        self.wake()

    def _deliver(self, call: RecordCall) -> None:
        for row in call.to_rows():
            self._journal.add(row)
        if call.error is not None and (self._rules.stops_at_error or is_about_the_job(call.error)):
            self._is_admitting = False
        self._buffer.put(call)

    async def _complete(self, call: RecordCall) -> None:
        """Call the function for a record until it has an outcome."""
        managed = self._managed
        arguments = tuple(call.item) if managed.spreads else (call.item,)
        collect_printed(call.printed)
        for number in itertools.count(1):
            await self._await_turn()
            if self._is_ending or self._tracker.is_stopped:
                return
            call.counters = {}
            serve_call(call.counters, call.tell_origin)
            if call.set_seeds is not None:
                call.set_seeds()
            self._in_flight += 1
            self._started += 1
            self._retried += number > 1
            try:
                returned = await self._invoker.call(
                    managed.function, arguments, self._rules.timeout_s
                )
            finally:
                self._in_flight -= 1
            call.conclude(*returned)
            if call.error is None or (wait_s := self._retry_wait_s(call.error, number)) is None:
                break
            await asyncio.sleep(wait_s)
        self._deliver(call)

    async def _await_turn(self) -> None:
        self._waiting += 1
        try:
            await self._pacer.await_turn(self._usable_allowance)
        finally:
            self._waiting -= 1

    def _usable_allowance(self) -> tuple[Allowance, float]:
        """Return the allowance and its time. If its total is used up, it permits no call."""
        allowance, arrived_s = self._allowance
        if allowance.total is not None and self._started >= allowance.total:
            return Allowance(rate_per_s=0.0), arrived_s
        return allowance, arrived_s

    def _retry_wait_s(self, error: BaseException, failures: int) -> float | None:
        """Return how long to wait before the next call; None if there is none."""
        retry = self._managed.retry
        if retry is None or failures >= retry.attempts or is_about_the_job(error):
            return None
        return choose_wait_s(retry, failures, error) if retry.covers(error) else None
