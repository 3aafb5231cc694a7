"""Stands in for a node's lender and its workers. An item's result is its number."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from map_reduce.errors import BadPairError, MapError, WorkerDiedError
from map_reduce.messages.calls import CallStatus
from map_reduce.messages.lanes import FeedLane, ItemAnswer, ItemOutcome, LaneAnswers
from map_reduce.messages.loops import (
    BatchEnded,
    BatchShortened,
    BatchWithdrawn,
    LaneStatus,
    LoopOrder,
    NewsItem,
)
from map_reduce.messages.orders import AllowCalls, StopAttempt
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.tally import BadRecord, Suspect, Tally
from map_reduce.messages.work import (
    AttemptId,
    Counts,
    Failed,
    Failure,
    KeptOutput,
    LaneWork,
    MapOutput,
    MapWork,
    OutputPart,
    Rest,
    StartAttempt,
)
from map_reduce.testing.virtual_cluster.world import SECOND_US, VirtualTime
from simulation.loops.plan import CRASHES, RAISES, UNPICKLABLE, LoopPlan

QUICK_S, SLOW_S, START_S, POLL_S, IDLE_S = 0.02, 2.5, 0.05, 0.1, 1.0


class LoopWorld(NamedTuple):
    """What all nodes of a run share. ``on_call`` is called when a lane has begun a call."""

    plan: LoopPlan
    time: VirtualTime
    on_call: Callable[[], None]

    def item_s(self, number: int) -> float:
        return SLOW_S if number in self.plan.slow else QUICK_S


class LendingNode:
    """A node, for as long as one link of the script to it lasts.

    Attributes:
        is_linked: whether messages get through.
        taken: how many of its slots another job has.
    """

    def __init__(
        self, world: LoopWorld, slots: int, send: Callable[[LendingNode, NewsItem], None]
    ) -> None:
        self.world, self.slots, self.send = world, slots, partial(send, self)
        self.is_linked, self.taken = True, 0
        self.attempts: dict[AttemptId, _BorrowedSlot] = {}

    @property
    def running(self) -> list[_BorrowedSlot]:
        return [attempt for attempt in self.attempts.values() if attempt.has_slot]

    def obey(self, order: LoopOrder) -> None:
        match order:
            case StartAttempt():
                assert order.attempt not in self.attempts
                kind = SimulatedLane if isinstance(order.work, LaneWork) else _SimulatedBatch
                self.attempts[order.attempt] = kind(self, order)
            case StopAttempt() if attempt := self.attempts.get(order.attempt):
                if not order.if_waiting:
                    attempt.stop()
                elif not attempt.has_slot:
                    attempt.stop()
                    self.send(BatchWithdrawn(order.attempt))
            case FeedLane() if isinstance(lane := self.attempts.get(order.lane), SimulatedLane):
                lane.feed(order)
            case AllowCalls() if isinstance(
                lane := self.attempts.get(order.attempt), SimulatedLane
            ):
                lane.allowance, lane.allowed_s = order.allowance, self.world.time.now_s()
                if not lane.has_slot:
                    self.send(LaneStatus(order.attempt, CallStatus(order.allowance)))
        self.fill_slots()

    def fill_slots(self) -> None:
        waiting = [attempt for attempt in self.attempts.values() if not attempt.has_slot]
        for attempt in waiting[: max(0, self.slots - self.taken - len(self.running))]:
            attempt.has_slot = True
            attempt.later(START_S, attempt.begin)

    def set_taken(self, slots: int) -> None:
        self.taken = slots
        for attempt in self.running[self.slots - slots :]:
            attempt.is_preempted = True
        self.fill_slots()

    def clear(self) -> None:
        for attempt in [*self.attempts.values()]:
            attempt.stop()


class _BorrowedSlot:
    """An attempt on its node. ``current``: the item that its worker has begun last."""

    paused_until_us = 0

    def __init__(self, node: LendingNode, order: StartAttempt) -> None:
        self.node, self.order, self.world = node, order, node.world
        self.up, self.has_slot, self.is_preempted = True, False, False
        self.current: int | None = None
        self.first_index = 0

    def begin(self) -> None:
        raise NotImplementedError

    def later(self, seconds: float, action: Callable[..., None], *arguments: object) -> None:
        self.world.time.at(int(seconds * SECOND_US), self, action, *arguments)

    def stop(self) -> None:
        self.up = False
        del self.node.attempts[self.order.attempt]

    def end(self, outcome: MapOutput | Failed) -> None:
        self.stop()
        self.node.send(BatchEnded(self.order.attempt, outcome))
        self.node.fill_slots()

    def crash(self, *, is_killed: bool = False) -> None:
        failure = Failure(WorkerDiedError.__name__, f"item {self.current} ")
        if not self.order.careful or self.current is None:
            self.end(Failed(failure, True))
            return
        suspect = _suspect(self.current, failure.kind, sure=not is_killed)
        is_local, record = self.order.skipping is not None, self.current - self.first_index
        self.end(Failed(failure, True, suspect=suspect, is_local=is_local, record=record))


class _SimulatedBatch(_BorrowedSlot):
    def begin(self) -> None:
        work, skipping = self.order.work, self.order.skipping
        assert isinstance(work, MapWork)
        assert isinstance(work.split, InlineItems)
        self.first_index, self._patience_s = work.split.first_index, work.patience_s
        self._first = self.first_index + work.first
        self._end = self.first_index + (work.last or work.split.count)
        self._known = {suspect.position for suspect in skipping.known} if skipping else set()
        self._rest: Rest | None = None
        self._taken_s = 0.0
        self._map(self._first)

    def _map(self, number: int) -> None:
        if number == self._end:
            self._finish()
            return
        self.current, item_s = number, self.world.item_s(number)
        self._taken_s += item_s
        mean_s = self._taken_s / (number + 1 - self._first)
        if number + 1 < self._end and (self.is_preempted or mean_s > self._patience_s):
            self._rest = Rest(number + 1 - self.first_index, 0, 0, mean_s, 0.0)
            self._end = number + 1
            self.node.send(BatchShortened(self.order.attempt, self._rest))
        self.later(item_s, self._conclude, number)

    def _conclude(self, number: int) -> None:
        flaw = self.world.plan.bad.get(number)
        if flaw == CRASHES and number not in self._known:
            self.crash()
        elif flaw == RAISES and self.order.skipping is None:
            failure, record = _failure(MapError, number), number - self.first_index
            self.end(Failed(failure, True, suspect=_suspect(number, "KeyError"), record=record))
        else:
            self._map(number + 1)

    def _finish(self) -> None:
        numbers, bad = range(self._first, self._end), self.world.plan.bad
        left_out = [number for number in numbers if number in bad or number in self._known]
        if left_out and self.order.skipping is None:  # results are pickled together, at the end
            failure = _failure(BadPairError, left_out[0])
            self.end(Failed(failure, False, record=numbers[-1] - self.first_index))
        else:
            self.end(_output(numbers, left_out, self._taken_s, self._rest))


class SimulatedLane(_BorrowedSlot):
    """A lane as in ``execution/loops/lane.py``, which obeys its allowance."""

    def __init__(self, node: LendingNode, order: StartAttempt) -> None:
        super().__init__(node, order)
        assert isinstance(order.work, LaneWork)
        self.allowance, self.allowed_s = order.work.calls.allowance, self.world.time.now_s()
        self.in_flight = self._started = 0
        self._queue: deque[int] = deque()
        self._admitted: deque[int] = deque()  # they wait for the rate
        self._is_closing = False
        self._called_s = self._worked_s = -math.inf

    @property
    def has_lease(self) -> bool:
        return self.world.time.now_s() - self.allowed_s <= self.allowance.lease_s

    def begin(self) -> None:
        self._worked_s = self.world.time.now_s()
        self.node.send(LaneAnswers(self.order.attempt))
        self._poll()

    def feed(self, feed: FeedLane) -> None:
        if feed.recalls:
            self._give_back()
        self._queue += (item.split.first_index for item in feed.items)
        self._worked_s = self.world.time.now_s()
        self._work()

    def _poll(self) -> None:
        self._work()
        admitted = self.in_flight + len(self._admitted)
        is_idle = self._is_closing or self.world.time.now_s() - self._worked_s > IDLE_S
        if not self.in_flight and (not self.has_lease or (is_idle and not admitted)):
            self.end(MapOutput("", (), Counts(calls_started=self._started)))
            return
        numbers = self.in_flight, len(self._admitted), admitted + len(self._queue), self._started
        status = CallStatus(self.allowance, admitted, *numbers)
        self.node.send(LaneStatus(self.order.attempt, status))
        self.later(POLL_S, self._poll)

    def _work(self) -> None:
        allowance, now_s = self.allowance, self.world.time.now_s()
        if self.is_preempted and not self._is_closing:
            self._is_closing = True
            self._tell()
        if self._is_closing or not self.has_lease:
            self._give_back()
        while self._queue and self.in_flight + len(self._admitted) < allowance.calls:
            self._admitted.append(self._queue.popleft())
        while self._admitted and self.has_lease and allowance.rate_per_s:
            is_spent = allowance.total is not None and self._started >= allowance.total
            if is_spent or now_s < self._called_s + 1 / allowance.rate_per_s:
                return
            self.current = number = self._admitted.popleft()
            self.in_flight, self._started = self.in_flight + 1, self._started + 1
            self._called_s = now_s
            self.world.on_call()
            self.later(self.world.item_s(number), self._answer, number)

    def _answer(self, number: int) -> None:
        flaw = self.world.plan.bad.get(number)
        if flaw == CRASHES:
            self.crash()
            return
        outcome: ItemOutcome = _output([number], [number]) if flaw else f"{number} ".encode()
        if flaw and self.order.skipping is None:
            failure = _failure(BadPairError if flaw == UNPICKLABLE else MapError, number)
            outcome, self._is_closing = Failed(failure, False), True
        self.in_flight, self.current = self.in_flight - 1, None
        self._worked_s = self.world.time.now_s()
        self._tell((ItemAnswer(number, outcome),))
        self._work()

    def _give_back(self) -> None:
        if self._queue:
            self._tell((), tuple(self._queue))
            self._queue.clear()

    def _tell(self, answers: tuple[ItemAnswer, ...] = (), given_back: tuple[int, ...] = ()) -> None:
        news = LaneAnswers(self.order.attempt, answers, given_back, is_closing=self._is_closing)
        self.node.send(news)


def _failure(kind: type[Exception], number: int) -> Failure:
    return Failure(kind.__name__, f"item {number} ")


def _suspect(number: int, cause: str, *, sure: bool = False) -> Suspect:
    return Suspect("map", number, BadRecord(f"item {number}", "", cause), cause, sure)


def _output(
    numbers: Sequence[int], left_out: Sequence[int], wall_s: float = 0.0, rest: Rest | None = None
) -> MapOutput:
    results = [str(number) for number in numbers if number not in left_out]
    kept = KeptOutput(OutputPart(len(results), " ".join(results).encode(), None))
    tally = Tally(records_skipped=len(left_out), left_out=tuple(left_out))
    return MapOutput("", (), Counts(wall_s=wall_s), tally, rest, kept)
