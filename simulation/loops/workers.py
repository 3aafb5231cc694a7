"""Simulated worker processes for loops. The result of each item is the item's number."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from map_reduce.errors import BadPairError, MapError, WorkerDiedError
from map_reduce.execution.loops.call_stream import IDLE_S_MAX
from map_reduce.messages.call_streams import CallStreamResults, ItemOutcome, ItemResult
from map_reduce.messages.calls import NO_VERDICT, CallStatus
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.tally import BadRecord, Suspect, Tally
from map_reduce.messages.work import (
    Cause,
    Counts,
    Failed,
    Failure,
    KeptOutput,
    LaneWork,
    MapOutput,
    MapWork,
    OutputPart,
    Rest,
)
from map_reduce.testing.virtual_cluster.world import SECOND_US, VirtualTime
from map_reduce.workers.call_channel import CallStreamLink
from map_reduce.workers.frames import REPORT_INTERVAL_S
from map_reduce.workers.interface import Assignment
from map_reduce.workers.pool.fair_queue import FairQueue
from simulation.loops.plan import BREAKS, CRASHES, EXHAUSTS, RAISES, UNPICKLABLE, ItemsPlan

START_S = 0.05

LARGE_RESULT_BYTES = 2000


class WorkerObserver(Protocol):
    """Interface through which a loop's workers report their activity to the judge."""

    plan: ItemsPlan

    def record_ready(self, first: int) -> None: ...

    def record_failure(self, number: int) -> None: ...

    def check_queue(self, queue: Sequence[int]) -> None: ...

    def check_call(self) -> None: ...


class SlotOwner(Protocol):
    """Interface of the pool in which a simulated worker runs. ``node.py`` implements it."""

    time: VirtualTime
    queue: FairQueue
    is_disconnected: bool

    def end(self, worker: SimulatedWorker, outcome: MapOutput | Failed) -> None: ...


class SimulatedWorker:
    """An attempt that occupies a slot. This base class, used for competing jobs, never finishes."""

    paused_until_us = 0

    def __init__(self, pool: SlotOwner, task: Assignment) -> None:
        self.pool = pool
        self.task = task
        self.order = task.order
        self.up = True
        self.later(START_S, self.begin)

    def begin(self) -> None:
        """Hook that starts the work once the simulated process is ready."""

    def later(self, seconds: float, action: Callable[..., None], *arguments: object) -> None:
        self.pool.time.at(math.ceil(seconds * SECOND_US), self, action, *arguments)


class LoopWorker(SimulatedWorker):
    """An attempt of a loop. ``current`` is the number of the item that it started last."""

    def __init__(self, pool: SlotOwner, task: Assignment, judge: WorkerObserver) -> None:
        super().__init__(pool, task)
        self.judge = judge
        self.plan = judge.plan
        self.current: int | None = None
        self.first_index = 0
        # The item that has broken this worker.
        self.culprit: int | None = None

    @property
    def first_item(self) -> int | None:
        """The lowest number among the items that this attempt is working on, or None."""
        raise NotImplementedError

    def crash(self, *, is_killed: bool = False, cause: Cause = Cause.TASK) -> None:
        failure = Failure(WorkerDiedError.__name__, f"item {self.current} ")
        if not self.order.careful or self.current is None:
            self.pool.end(self, Failed(failure, retry=True, cause=cause))
            return
        suspect = _suspect(self.current, failure.kind, sure=not is_killed)
        is_local = self.order.skipping is not None
        record = self.current - self.first_index
        failed = Failed(
            failure,
            retry=True,
            lost_sources=(),
            suspect=suspect,
            is_local=is_local,
            record=record,
            cause=cause,
        )
        self.pool.end(self, failed)

    def _encode(self, number: int) -> bytes:
        width = LARGE_RESULT_BYTES if number in self.plan.large_results else 0
        return f"{number:{width}} ".encode()

    def _output(
        self,
        numbers: Sequence[int],
        left_out: Sequence[int],
        wall_s: float = 0.0,
        rest: Rest | None = None,
    ) -> MapOutput:
        results = [self._encode(number) for number in numbers if number not in left_out]
        kept = KeptOutput(OutputPart(len(results), b"".join(results), None))
        tally = Tally(records_skipped=len(left_out), left_out=tuple(left_out))
        return MapOutput("", (), Counts(wall_s=wall_s), tally, rest, kept)


class SimulatedBatch(LoopWorker):
    """A batch attempt, which maps its items in order and returns the rest if they are slow."""

    @property
    def first_item(self) -> int | None:
        return None if self.current is None else self._first

    def begin(self) -> None:
        work = self.order.work
        skipping = self.order.skipping
        assert isinstance(work, MapWork)
        assert isinstance(work.split, InlineItems)
        self.first_index = work.split.first_index
        self._slow_item_s = work.patience_s
        self._first: int = self.first_index + work.first
        self._end = self.first_index + (work.last or work.split.count)
        self._known = {suspect.position for suspect in skipping.known} if skipping else set()
        self._rest: Rest | None = None
        self._taken_s = 0.0
        self._map(self._first)

    def _map(self, number: int) -> None:
        if number == self._end:
            self._finish()
            return
        self.current = number
        item_s = self.plan.item_s(number)
        self._taken_s += item_s
        mean_s = self._taken_s / (number + 1 - self._first)
        if number + 1 < self._end and (self.task.is_preempted or mean_s > self._slow_item_s):
            self._rest = Rest(number + 1 - self.first_index, 0, 0, mean_s, 0.0)
            self._end = number + 1
            self.task.gave_back(self._rest)
        self.later(item_s, self._finish_item, number)

    def _finish_item(self, number: int) -> None:
        flaw = self.plan.bad.get(number)
        if self.pool.is_disconnected:
            record = number - self.first_index
            failed = Failed(
                _failure(MapError, number),
                retry=True,
                suspect=_suspect(number, ""),
                is_local=True,
                record=record,
                disconnected=(record,),
            )
            self.pool.end(self, failed)
        elif self.culprit is not None:
            self._end_broken(number, self.culprit)
        elif flaw == BREAKS and number not in self._known:
            self.culprit = number
            self._map(number + 1)
        elif flaw == CRASHES and number not in self._known:
            self.judge.record_failure(number)
            self.crash()
        elif flaw in (RAISES, EXHAUSTS) and self.order.skipping is None:
            self.judge.record_failure(number)
            suspect = _suspect(number, _CAUSES[flaw])
            record = number - self.first_index
            failed = Failed(_failure(MapError, number), retry=True, suspect=suspect, record=record)
            self.pool.end(self, failed)
        else:
            self._map(number + 1)

    def _end_broken(self, number: int, culprit: int) -> None:
        """Release the items from ``number`` on, or fail like a task that cannot be divided."""
        if number % 2:
            self._rest = Rest(number - self.first_index, 0, 0, 0.0, 0.0)
            self._end = number
            self._finish()
        else:
            suspect = _suspect(culprit, "RuntimeError", sure=True)
            failure = _failure(MapError, number)
            self.pool.end(
                self, Failed(failure, retry=True, suspect=suspect, cause=Cause.BROKEN_WORKER)
            )

    def _finish(self) -> None:
        numbers = range(self._first, self._end)
        left_out = [
            number for number in numbers if number in self.plan.bad or number in self._known
        ]
        if left_out and self.order.skipping is None:
            # A batch's results are pickled together, so an unpicklable one fails only at the end.
            self.judge.record_failure(left_out[0])
            failure = _failure(BadPairError, left_out[0])
            self.pool.end(self, Failed(failure, retry=False, record=numbers[-1] - self.first_index))
        else:
            self.judge.record_ready(self._first)
            self.pool.end(self, self._output(numbers, left_out, self._taken_s, self._rest))


class SimulatedCallStream(LoopWorker):
    """A simulated call stream (``execution/loops/call_stream.py``) and its slot's thread."""

    def __init__(self, pool: SlotOwner, task: Assignment, judge: WorkerObserver) -> None:
        super().__init__(pool, task, judge)
        assert isinstance(self.order.work, LaneWork)
        assert isinstance(task.calls, CallStreamLink)
        self.allowance = self.order.work.calls.allowance
        self._allowed_s = pool.time.now_s()
        self.in_flight: set[int] = set()
        self._link = task.calls
        # The items that could not connect, and have one retry left.
        self._held: tuple[int, ...] = ()
        self._started = self._successes = 0
        self._success_round = self._error_round = 0
        self._queue: deque[int] = deque()
        # Admitted items are within the concurrency quota, and wait only for the rate limit.
        self._admitted: deque[int] = deque()
        self._has_begun = self._is_closing = self._awaits_rate = False
        self._called_s = self._worked_s = -math.inf
        self._link.connect(lambda: self.later(0, self._work))

    @property
    def has_lease(self) -> bool:
        return self.pool.time.now_s() - self._allowed_s <= self.allowance.lease_s

    @property
    def first_item(self) -> int | None:
        return min([*self.in_flight, *self._admitted], default=None)

    @property
    def idle_s(self) -> float:
        """Time for which the call stream has had no items."""
        has_work = self.in_flight or self._admitted or self._queue or not self._has_begun
        return 0.0 if has_work else self.pool.time.now_s() - self._worked_s

    def begin(self) -> None:
        self._has_begun = True
        self._worked_s = self.pool.time.now_s()
        self._send_results()
        self._report()

    def _report(self) -> None:
        self._work()
        if self.up:
            in_flight = len(self.in_flight) - len(self._held)
            waiting = len(self._admitted)
            admitted = len(self.in_flight) + waiting
            numbers = admitted, in_flight, waiting, admitted + len(self._queue), self._started
            held = () if in_flight or waiting else self._held
            status = CallStatus(
                self.allowance,
                *numbers,
                last_success=self._successes,
                held=held,
                success_round=self._success_round,
                error_round=self._error_round,
            )
            self._link.record_status(status)
            self.later(REPORT_INTERVAL_S, self._report)

    def _work(self) -> None:
        if not self._has_begun:
            return
        self.allowance, self._allowed_s = self._link.take() or (self.allowance, self._allowed_s)
        is_ending = self._take_feeds()
        self._apply_verdict()
        if (is_ending or self.task.is_preempted) and not self._is_closing:
            self._is_closing = True
            self._send_results()
        if self._is_closing or not self.has_lease:
            self._return_queued_items()
        while self._queue and len(self.in_flight) + len(self._admitted) < self.allowance.calls:
            self._admitted.append(self._queue.popleft())
        self._call()
        is_done = self._is_closing and not self._admitted
        if not self.in_flight and (is_done or not self.has_lease or self.idle_s > IDLE_S_MAX):
            self.pool.end(self, MapOutput("", (), Counts(calls_started=self._started)))

    def _apply_verdict(self) -> None:
        """Fail the held items, either for good or so that they move to another node."""
        verdict = self.allowance.verdict
        if verdict is None or not self._held or verdict.numbers != self._held:
            return
        self._held = ()
        self._is_closing = True
        for number in verdict.numbers:
            self.in_flight.remove(number)
            cause = Cause.DISCONNECTED if verdict.moves else Cause.TASK
            failed = Failed(_failure(MapError, number), retry=False, cause=cause)
            self._send_results((ItemResult(number, failed),))

    def _take_feeds(self) -> bool:
        """Process the script's pending messages, and return whether the stream must close."""
        if self.pool.queue.are_other_jobs_waiting(self.task.job):
            self._link.end_if_idle()
        is_ending = False
        while self._link.feeds:
            feed, _ = self._link.feeds.popleft()
            if feed.recalls:
                self._return_queued_items()
            self._queue += (item.split.first_index for item in feed.items)
            self._worked_s = self.pool.time.now_s()
            is_ending = is_ending or feed.ends
            if feed.items and not self._is_closing:
                self.judge.check_queue(self._queue)
        return is_ending

    def _call(self) -> None:
        quota = self.allowance
        now_s = self.pool.time.now_s()
        while self._admitted and self.has_lease and quota.rate_per_s:
            if quota.total is not None and self._started >= quota.total:
                return
            if (wait_s := self._called_s + 1 / quota.rate_per_s - now_s) > 0:
                if not self._awaits_rate:
                    self._awaits_rate = True
                    self.later(min(wait_s, REPORT_INTERVAL_S), self._resume)
                return
            self.current = number = self._admitted.popleft()
            self.in_flight.add(number)
            self._started = self._started + 1
            self._called_s = now_s
            self.judge.check_call()
            round_ = (quota.verdict or NO_VERDICT).round
            self.later(self.plan.item_s(number), self._finish_call, number, round_)

    def _resume(self) -> None:
        self._awaits_rate = False
        self._work()

    def _finish_call(self, number: int, round_: int) -> None:
        if self.pool.is_disconnected:
            self._held += (number,)
            self._error_round = max(self._error_round, round_)
            return
        flaw = self.plan.bad.get(number)
        if flaw is not None:
            self.judge.record_failure(number)
        if flaw == CRASHES:
            self.crash()
            return
        outcome: ItemOutcome = self._output([number], [number]) if flaw else self._encode(number)
        is_inconclusive = self.culprit is not None or (flaw == BREAKS and len(self.in_flight) > 1)
        if flaw == BREAKS:
            self.culprit = number
        if is_inconclusive:
            outcome = Failed(_failure(MapError, number), retry=True, cause=Cause.BROKEN_WORKER)
            self._is_closing = True
        elif flaw and self.order.skipping is None:
            failure = _failure(BadPairError if flaw == UNPICKLABLE else MapError, number)
            outcome = Failed(failure, flaw == EXHAUSTS)
            self._is_closing = True
        else:
            self.judge.record_ready(number)
        if flaw is None:
            self._successes += 1
            self._success_round = max(self._success_round, round_)
        self.in_flight.remove(number)
        self.current = None
        self._worked_s = self.pool.time.now_s()
        self._send_results((ItemResult(number, outcome),))
        self._work()

    def _return_queued_items(self) -> None:
        if self._queue:
            self._send_results((), tuple(self._queue))
            self._queue.clear()

    def _send_results(
        self, answers: tuple[ItemResult, ...] = (), returned: tuple[int, ...] = ()
    ) -> None:
        news = answers, returned, Tally(), self._is_closing, Counts(calls_started=self._started)
        called_s = sum(self.plan.item_s(answer.number) for answer in answers)
        self._link.on_results(CallStreamResults(self.order.attempt, *news, called_s=called_s))


_CAUSES = {RAISES: "KeyError", EXHAUSTS: ""}
"""The cause that is reported for each failure mode.

An error without a cause might be transient, so its item is tried the maximum number of times.
"""


def _failure(kind: type[Exception], number: int) -> Failure:
    return Failure(kind.__name__, f"item {number} ")


def _suspect(number: int, cause: str, *, sure: bool = False) -> Suspect:
    return Suspect("map", number, BadRecord(f"item {number}", "", cause), cause, sure)
