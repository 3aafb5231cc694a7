"""Runs a plan in the role of the script's driver, and judges it.

    L1  no item has two outcomes, and each result is that of its item
    L2  if the loop is done, each item has its outcome, and exactly the bad ones are left out
    L3  an error names the first bad item, and all items before that have their results
    L4  the loop ends
    L5  the calls in flight, the rates that lanes obey, and all calls stay within the limits
    L6  a loop fails for ``calls_max`` only if that many calls were made, or a worker was lost

The messages of a link arrive once and in order, which ``tests/loops/test_lender.py`` tests.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from map_reduce.errors import CallLimitError
from map_reduce.loops.batches import BatchScheduler
from map_reduce.loops.lanes import LaneScheduler
from map_reduce.loops.ledger import LoopBatch
from map_reduce.loops.scheduler import LoopScheduler, LoopTerms
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.loops import LoopOrder, LoopRoom, NewsItem
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.timeouts import ALLOWANCE_LEASE_S
from map_reduce.messages.work import Functions, TaskRules
from map_reduce.testing.virtual_cluster.plan import PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream, Trace, VirtualTime
from simulation.loops.node import QUICK_S, LendingNode, LoopWorld, SimulatedLane
from simulation.loops.plan import CRASHES, CUT_OFF, DIES, JOINS, KILLS, PREEMPTS, LoopPlan
from simulation.verdict import Verdict, Violation

TICK_S, RUN_S_MAX, ATTEMPTS_MAX, BATCH_ITEMS_MAX = 0.1, 600, 4, 30

_FUNCTIONS = Functions(b"", None, b"")


class _SimulatedLoop:
    def __init__(self, plan: LoopPlan, readable: bool) -> None:
        self._plan, self._time, self._trace = plan, VirtualTime(), Trace(readable)
        self._draw, self._verdict = RandomStream(plan.seed, "loop run"), Verdict()
        self._world = LoopWorld(plan, self._time, self._check_limits)
        rules = TaskRules(skips=plan.skips, backups=plan.backups)
        terms = LoopTerms("loop", rules, ATTEMPTS_MAX, ALLOWANCE_LEASE_S, plan.items)
        self._scheduler: LoopScheduler = BatchScheduler(terms, self._time.now_s)
        if plan.limits is not None:
            self._scheduler = LaneScheduler(terms, plan.limits, self._time.now_s)
        self._nodes: dict[int, LendingNode] = {}
        self._numbers: dict[LendingNode, int] = {}
        self._arrivals_us: dict[tuple[LendingNode, bool], int] = {}  # the latest in each direction
        self._added = 0
        self._is_left_out: dict[int, bool] = {}  # of the items that have an outcome

    def carry_out(self) -> Verdict:
        verdict = self._verdict
        for number, slots in enumerate(self._plan.slots):
            self._link(number, slots)
        for act in self._plan.acts:
            self._time.at(act.at_us, None, self._do, act)
        try:
            self._tick()
            self._time.run(RUN_S_MAX * SECOND_US, self._is_over)
            self._check_end()
        except Violation as violation:
            verdict.violation = str(violation)
        verdict.digest, verdict.events = self._trace.digest(), self._trace.events
        verdict.lines = self._trace.lines or []
        return verdict

    def _is_over(self) -> bool:
        ledger = self._scheduler.ledger
        return ledger.failure is not None or ledger.items_done == self._plan.items

    def _tick(self) -> None:
        self._scheduler.tick()
        self._scheduler.note_members([_member(number) for number in self._nodes])
        self._act()
        self._time.after(TICK_S, self._tick)

    def _act(self) -> None:
        plan, scheduler, ledger = self._plan, self._scheduler, self._scheduler.ledger
        while self._added < plan.items and len(ledger.batches) < scheduler.batches_wanted:
            size = 1 if plan.limits else self._draw.within(1, BATCH_ITEMS_MAX)
            split = InlineItems(b"", min(size, plan.items - self._added), self._added, False)
            scheduler.add(LoopBatch(split, _FUNCTIONS, item_s=QUICK_S))
            self._added += split.count
        for member, order in scheduler.take_orders():
            node = self._nodes[member.address.port - 1]
            self._transmit(node, order, partial(node.obey, order), is_order=True)
        self._check_outcomes()

    def _send_news(self, node: LendingNode, news: NewsItem) -> None:
        def receive() -> None:
            self._scheduler.note_news(_member(self._numbers[node]), news)
            self._act()

        self._transmit(node, news, receive, is_order=False)

    def _transmit(
        self,
        node: LendingNode,
        message: LoopOrder | NewsItem,
        receive: Callable[[], None],
        *,
        is_order: bool,
    ) -> None:
        def arrive() -> None:
            if node.is_linked:
                self._trace.note(self._time.now_us, is_order, self._numbers[node], 0)
                if self._trace.lines is not None:
                    self._tell(f"{'to' if is_order else 'from'} n{self._numbers[node]}: {message}")
                receive()

        now_us, way = self._time.now_us, (node, is_order)
        drawn_us = now_us + self._draw.heavy_tailed(1, self._plan.delay_us_max)
        self._arrivals_us[way] = max(drawn_us, self._arrivals_us.get(way, 0))
        self._time.at(self._arrivals_us[way] - now_us, None, arrive)

    def _link(self, number: int, slots: int) -> None:
        if number in self._nodes:
            self._nodes[number].clear()
        node = self._nodes[number] = LendingNode(self._world, slots, self._send_news)
        self._numbers[node] = number
        self._scheduler.note_room(_member(number), LoopRoom(slots))

    def _do(self, act: PlanEvent) -> None:
        [number], time = act.nodes, self._time
        node = self._nodes.get(number)
        if node is not None and not node.is_linked:
            return
        self._tell(f"*** {act}")
        self._verdict.work[f"a node {act.kind}"] += 1
        if node is None:
            assert act.kind == JOINS
            self._link(number, 2)
        elif act.kind == KILLS:
            for attempt in node.running[:1]:
                attempt.crash(is_killed=True)
        elif act.kind == PREEMPTS:
            node.set_taken(self._draw.within(1, node.slots))
            time.at(act.duration_us, None, node.set_taken, 0)
        else:
            node.is_linked = False
            if act.kind == DIES:
                node.clear()
            noticed_us = self._draw.below(act.duration_us)
            time.at(noticed_us, None, self._scheduler.lose, _member(number), "it is silent")
            time.at(act.duration_us, None, self._link, number, node.slots)

    def _tell(self, text: str) -> None:
        self._trace.tell(self._time.now_us, text)

    def _require(self, holds: bool, violation: str) -> None:
        self._verdict.checks += 1
        if not holds:
            raise Violation(violation)

    def _check_outcomes(self) -> None:
        ledger = self._scheduler.ledger
        while ledger.outcomes:
            outcomes = ledger.outcomes.pop()
            numbers = range(outcomes.first, outcomes.end)
            expected = [number for number in numbers if number not in outcomes.left_out]
            results = [*map(int, outcomes.results.split())]
            self._require(results == expected, f"L1: {numbers} has the results {results}")
            is_new = self._is_left_out.keys().isdisjoint(numbers)
            self._require(is_new, f"L1: an item of {numbers} has a second outcome")
            self._is_left_out.update((number, number in outcomes.left_out) for number in numbers)

    def _check_limits(self) -> None:
        """A call that outlasts its lease on a node that is cut off cannot be counted by anybody."""
        limits, work = self._plan.limits, self._verdict.work
        assert limits is not None
        work["calls"] += 1
        lanes = [
            lane
            for node in self._nodes.values()
            for lane in node.running
            if isinstance(lane, SimulatedLane) and (lane.has_lease or node.is_linked)
        ]
        calls = sum(lane.in_flight for lane in lanes)
        rate = sum(lane.allowance.rate_per_s for lane in lanes)
        self._require(calls <= (limits.concurrency or calls), f"L5: {calls} calls are in flight")
        self._require(rate <= 1.001 * (limits.rate_per_s or math.inf), f"L5: the rate is {rate}")
        is_allowed = limits.calls_max is None or work["calls"] <= limits.calls_max
        self._require(is_allowed, f"L5: {work['calls']} calls have begun")

    def _check_end(self) -> None:
        plan, failure, work = self._plan, self._scheduler.ledger.failure, self._verdict.work
        self._require(self._is_over(), "L4: the loop does not end")
        left_out = {number for number, is_left_out in self._is_left_out.items() if is_left_out}
        if failure is None:
            work["loops are done"] += 1
            self._require(len(self._is_left_out) == plan.items, "L2: outcomes are missing")
            self._require(left_out == plan.bad.keys(), f"L2: {left_out} are left out")
        elif failure.kind == CallLimitError.__name__:
            work["loops need more calls"] += 1
            assert plan.limits is not None
            faults = {*plan.bad.values(), *(act.kind for act in plan.acts)}
            has_losses = not faults.isdisjoint((CRASHES, CUT_OFF, DIES, KILLS))
            is_spent = work["calls"] == plan.limits.calls_max
            self._require(is_spent or has_losses, f"L6: only {work['calls']} calls")
        else:
            work["loops fail at an item"] += 1
            first = -1 if plan.skips else min(plan.bad, default=-1)
            self._require(f"item {first} " in failure.message, f"L3: {failure.message}")
            missing = {*range(first)} - self._is_left_out.keys()
            self._require(not missing, f"L3: {missing} lack their results")


def _member(number: int) -> Member:
    return Member(Address("node", number + 1), 0)


def run_plan(plan: LoopPlan, *, readable: bool = False) -> Verdict:
    """Run the plan and return the verdict."""
    return _SimulatedLoop(plan, readable).carry_out()
