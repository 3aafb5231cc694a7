"""Calls a user's function on the event loop, with retries, until each record has an outcome.

    admitted ──▶ waiting for the rate ──▶ in flight ──▶ an outcome
                        ▲                     │
                        └─── backing off ◀────┘

A record counts against the attempt's quota until it has an outcome. So while a service is failing,
the admitted records wait and no new records start. While a service is throttling, calls are also
limited to their step's adaptive rate (``scheduling/jobs/call_rate.py``).

If a record's next call needs a new process, the worker retires (``diagnostics/worker_health.py``).
The calls in flight finish, and each record that has a call left is handed over with its call count.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
import time
from collections.abc import Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING

from map_reduce.counters import serve_call
from map_reduce.execution.calls.backoff import choose_wait_s
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.held_calls import HeldCalls
from map_reduce.execution.calls.inline import ScriptInvoker
from map_reduce.execution.calls.invocation import Invoker
from map_reduce.execution.calls.outcomes import RecordCall, is_final, is_job_wide_error
from map_reduce.execution.calls.printing import collect_printed
from map_reduce.execution.calls.rate_limiter import CHECK_S, PacedQueue, Pacer
from map_reduce.execution.diagnostics.error_causes import Fault, classify, is_rejected_result
from map_reduce.execution.diagnostics.error_frames import release_call_frames
from map_reduce.execution.diagnostics.error_text import format_error
from map_reduce.execution.diagnostics.symptoms import is_rejected_statement
from map_reduce.execution.diagnostics.worker_health import HEALTH, Verdict
from map_reduce.execution.failures import CallsHandedOverError
from map_reduce.execution.tracking.progress import CALL_NUMBER, ProgressTracker
from map_reduce.messages.calls import Allowance, CallLimits, CallStatus
from map_reduce.messages.tally import Failures
from map_reduce.util.job_local import is_in_script
from map_reduce.util.retry_after import is_throttled

if TYPE_CHECKING:
    from map_reduce.execution.calls.call_files import CallFileRecorder

RECORDS_PER_ROUND = 100
"""Maximum number of records to admit before yielding to the event loop, so that calls can run."""


class CallRunner:
    """Base class that runs the calls of one attempt.

    A subclass decides which records are admitted, and receives their outcomes. Only :meth:`status`
    may be called from other threads.

    Args:
        can_move: as in ``CallWork``.
        skips: whether the job continues after a record has failed.
        limits: if they have a cache key, each call records its files.
    """

    def __init__(
        self,
        managed: ManagedFunction,
        allowance: Allowance,
        timeout_s: float,
        tracker: ProgressTracker,
        invoker: Invoker | ScriptInvoker,
        pacer: Pacer,
        *,
        can_move: bool,
        skips: bool,
        limits: CallLimits,
    ) -> None:
        self.beats = 0
        self._files: CallFileRecorder | None = None
        if limits.cache_key:
            # Imported lazily, because few runs have a cache.
            from map_reduce.execution.calls import call_files

            self._files = call_files.CallFileRecorder(
                limits, managed.function, spreads=managed.spreads
            )
        self._managed = managed
        self._timeout_s = timeout_s
        self._tracker = tracker
        self._invoker = invoker
        self._pacer = pacer
        self._skips = skips
        self._held = HeldCalls(
            pacer.errors,
            allowance.verdict,
            self.wake,
            calls_max=1 if managed.retry is None else managed.retry.attempts,
            can_move=can_move,
            skips=skips,
        )
        self._calls_max = 1 if is_in_script() else math.inf
        self._allowance = allowance, time.monotonic()
        self._admitted: dict[RecordCall, asyncio.Task[None]] = {}
        self._in_flight = self._waiting = self._started = self._retried = 0
        self._backing_off = 0
        self._finished = 0
        self._failures = Failures()
        self._refused = 0
        self._refused_retries = 0
        # Use a private generator, because users seed the global one.
        self._paced = PacedQueue(random.SystemRandom().random())
        self._paced_s = time.monotonic()
        self._changed = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self._is_ending = False
        self._postponed: tuple[BaseException | None, str] = None, ""

    def status(self) -> CallStatus:
        # Read the quota first, so that the counts below are not older than the quota.
        quota = self._allowance[0]
        # Read this before `_waiting`, so that a waiting record is never also counted as started.
        started = self._started
        admitted = len(self._admitted)
        status = CallStatus(
            quota,
            admitted=admitted,
            in_flight=self._in_flight,
            waiting=self._waiting,
            wanted=admitted + self._count_admissible(),
            started=started,
            retried=self._retried,
            beats=self.beats,
            finished=self._finished,
            failures=self._failures,
            refused=self._refused,
            refused_retries=self._refused_retries,
        )
        return self._held.add_to(status)

    def wake(self) -> None:
        """Wake the admission loop, so that it checks whether a record can be admitted."""
        self._changed.set()

    def end(self) -> None:
        """Stop starting new calls."""
        self._is_ending = True
        self.wake()

    def _count_admissible(self) -> int:
        """Return the number of additional records that could be admitted with a larger quota."""
        raise NotImplementedError

    def _deliver(self, call: RecordCall) -> None:
        """Handle a record whose calls have finished."""
        raise NotImplementedError

    def _fail(self, error: BaseException) -> None:
        """Handle an error that prevents any further calls."""
        raise NotImplementedError

    @property
    def _has_quota(self) -> bool:
        if self._tracker.killed_children.is_busy:
            return False
        # If the service is down, a held record is about to fail the job.
        if not (self._skips or self._held.last_success) and self._held.describe(0):
            return False
        return len(self._admitted) < min(self._allowance[0].calls, self._calls_max)

    async def _await_change(self, timeout_s: float = CHECK_S) -> None:
        """Let the calls run until :meth:`wake` is called or ``timeout_s`` has passed."""
        loop = asyncio.get_running_loop()
        due_s = loop.time() + timeout_s
        # Reuse the pending timer if it fires early enough, so that fast calls share one timer.
        if self._timer is None or due_s < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = loop.call_at(due_s, self._end_wait)
        if self._changed.is_set():
            # Yield explicitly, because waiting for an event that is already set does not let other
            # tasks run.
            await asyncio.sleep(0)
        await self._changed.wait()
        self._changed.clear()
        latest, _ = self._tracker.allowance or self._allowance
        self._held.release(latest.verdict, len(self._admitted))
        now_s = time.monotonic()
        turns_per_s = self._allowance[0].pace_per_s * len(self._admitted)
        self._paced.advance(turns_per_s * (now_s - self._paced_s))
        self._paced_s = now_s

    def _end_wait(self) -> None:
        self._timer = None
        self.wake()

    def _begin(self, call: RecordCall) -> None:
        self._admitted[call] = asyncio.get_running_loop().create_task(self._serve(call))

    def _cancel_calls(self) -> None:
        for task in self._admitted.values():
            task.cancel()

    async def _serve(self, call: RecordCall) -> None:
        failures = HEALTH.failures
        try:
            if await self._complete(call):
                if call.error is None:
                    HEALTH.record_success(failures)
                else:
                    # The map loop acts on the verdict when it reaches this record.
                    HEALTH.judge(call.error, is_alone=len(self._admitted) == 1)
                self._deliver(call)
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # noqa: BLE001  Retry(on=…) can raise anything
            self._fail(error)
        finally:
            del self._admitted[call]
            self.wake()

    async def _complete(self, call: RecordCall) -> bool:
        """Run a record's calls until it has an outcome. Return False if the runner stops first."""
        return await self._call(call, lambda _: False, can_hold=True)

    async def _call(
        self,
        call: RecordCall,
        needs_no_retry: Callable[[BaseException], bool],
        *,
        can_hold: bool = False,
    ) -> bool:
        """Call the user's function, with retries. Return False if the runner stops first."""
        managed = self._managed
        arguments = tuple(call.item) if managed.spreads else (call.item,)
        collect_printed(call.printed)
        CALL_NUMBER.set(call.number)
        calls_max = 1 if managed.retry is None else managed.retry.attempts
        if can_hold and await self._held.hold_before_first_call(call):
            return True
        files = self._files
        log = files and await files.open_log(call)
        children = self._tracker.killed_children
        # The number of the call that is a second try after a killed child, or 0.
        second_try = 0
        # A moved record has used its other calls on the previous node.
        first = calls_max if call.is_moved else call.calls_made + 1
        for number in itertools.count(first):
            await self._await_rate_limit(call, number - 1)
            is_ending = self._is_ending or self._tracker.is_stopped
            hands_over = can_hold and HEALTH.is_retired
            if number == second_try and (is_ending or hands_over):
                children.end_second_try(call.error)
            if is_ending:
                return False
            if hands_over:
                call.conclude(None, CallsHandedOverError(*self._postponed))
                break
            call.calls_made = number
            call.counters = {}
            serve_call(call.counters, call.query_origin)
            if call.set_seeds is not None:
                call.set_seeds()
            rule = managed.changes
            watched = [(one, rule.outline(one.item)) for one in call.list_items()] if rule else []
            self._in_flight += 1
            self._started += 1
            stamp = self._held.stamp(self._started)
            self._retried += number > 1
            try:
                with files.recording(log) if files and log else nullcontext():
                    returned = await self._invoker.call(
                        managed.function, arguments, self._timeout_s
                    )
            finally:
                self._in_flight -= 1
            for one, outline in watched:
                assert rule is not None
                rule.record_changes(one, outline)
            if call.check_draws is not None and (drawn := call.check_draws()) is not None:
                returned = None, drawn
            call.conclude(*returned)
            if files and log:
                files.finish(log, call)
            self._held.record_call(stamp, call.error)
            # In inline mode, a debugger can need the variables of the call that stops the run.
            if call.error is not None and (self._skips or number < calls_max or not is_in_script()):
                release_call_frames(call.error)
            if number == second_try:
                children.end_second_try(call.error)
            elif call.error is not None and not second_try and await self._await_second_try(call):
                second_try = number + 1
                continue
            if call.error is None or is_rejected_result(call.error) or needs_no_retry(call.error):
                break
            if is_throttled(call.error):
                self._refused += 1
                self._refused_retries += number > 1
            wait_s = self._plan_next_call(call, can_hand_over=can_hold)
            if wait_s is None:
                break
            call.first_error = call.first_error or format_error(call.error)
            if not self._failures.first_retried:
                self._failures += Failures(first_retried=call.describe_error())
            started = self._started
            await self._back_off(wait_s)
            if can_hold and await self._held.hold_before_retry(call, number, started):
                break
        return True

    async def _await_second_try(self, call: RecordCall) -> bool:
        """Return whether to repeat a call because its child process had too little memory."""
        # With ``calls_max``, a second try could use up the calls that later records need.
        if self._allowance[0].total is not None:
            return False
        return await self._tracker.killed_children.await_second_try(call.error)

    async def _await_rate_limit(self, call: RecordCall, failures: int) -> None:
        self._waiting += 1
        try:
            if math.isfinite(self._allowance[0].pace_per_s) and self._calls_max > 1:
                turn = asyncio.Event()
                self._paced.add(call.number, failures, turn.set)
                await turn.wait()
            await self._pacer.await_turn(self._usable_quota)
        finally:
            self._waiting -= 1

    def _usable_quota(self) -> tuple[Allowance, float]:
        """Return the quota and the time it was received. An exhausted quota has a rate of zero."""
        quota, received_s = self._allowance
        if quota.total is not None and self._started >= quota.total:
            return Allowance(rate_per_s=0.0), received_s
        return quota, received_s

    async def _back_off(self, wait_s: float) -> None:
        self._backing_off += 1
        try:
            await asyncio.sleep(wait_s)
        finally:
            self._backing_off -= 1

    def _plan_next_call(self, call: RecordCall, *, can_hand_over: bool) -> float | None:
        """Return the delay before a failed record's next call, or None if it gets no further call.

        If that call needs a new process, retire this one.
        """
        error = call.error
        assert error is not None
        wait_s = self._retry_wait_s(error, call.calls_made)
        is_last_try = can_hand_over and wait_s is None
        is_owed = is_last_try and self._is_owed_new_worker(call)
        verdict = HEALTH.judge(
            error,
            counts=False,
            is_last_chance=is_last_try and call.has_declared,
            calls_failed_here=call.calls_made if is_owed else 0,
        )
        match verdict:
            case Verdict.HAND_OVER if can_hand_over:
                if HEALTH.is_declared(error):
                    call.has_declared = True
                elif not self._skips:
                    self._postponed = error, call.describe_first_error()
                HEALTH.retire()
                return wait_s or 0.0
            # All tries stay here, because the function can be repairing its state, for example by
            # switching between replicas. A new worker would discard the repair.
            case Verdict.BLAME_RECORD if wait_s is not None:
                call.is_rejected |= is_rejected_statement(error)
                return wait_s
            case _:
                return None

    def _is_owed_new_worker(self, call: RecordCall) -> bool:
        """Return whether a record's calls have all failed in one worker, and no more would follow.

        Without skipping and ``retry``, its task's next attempt has a new worker anyway.
        """
        assert call.error is not None
        if call.is_handed_over or call.is_moved or call.is_rejected:
            return False
        if self._skips:
            return not is_job_wide_error(call.error)
        retry = self._managed.retry
        # An additional call could exceed ``calls_max``, whose error would hide the function's.
        if self._allowance[0].total is not None:
            return False
        if retry is None or not 1 < retry.attempts == call.calls_made:
            return False
        if is_final(call.error):
            return True
        # Any other error stops the run only when the record fails with it for the second time.
        is_repeated = type(call.error).__qualname__ in call.earlier_causes
        return is_repeated and classify(call.error) is Fault.RESOURCE

    def _retry_wait_s(self, error: BaseException, failures: int) -> float | None:
        """Return the delay before the next retry, or None if the call should not be retried."""
        retry = self._managed.retry
        if retry is None or failures >= retry.attempts or is_job_wide_error(error):
            return None
        return choose_wait_s(retry, failures, error) if retry.covers(error) else None
