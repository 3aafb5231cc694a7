"""Checks a loop by observing its script and workers, without trusting its scheduler's state.

    L1  No item has two outcomes, and each result belongs to its item.
    L2  If the loop completes, every item has an outcome, and exactly the bad items are skipped.
    L3  An error names the first bad item, and all earlier items have their results.
    L4  The loop terminates.
    L5  The calls in flight, the call streams' rates and the total calls stay within the limits.
    L6  A loop fails on ``calls_max`` only if that many calls were made, or a worker was lost.
    L7  No item starts while too many bytes of results wait; call streams queue few large items.
    L8  No node holds resources for a loop 30 s after it has finished or its script has gone.
    L9  A result that is ready is delivered to the script immediately.
    L10 An error never waits for a later item.
    L11 An idle call stream does not keep another job waiting.

L9 to L11 apply only while the script is running and no node is failing.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from map_reduce.errors import CallLimitError
from map_reduce.messages.call_streams import FeedCallStream
from map_reduce.messages.loops import LoopOrder
from map_reduce.messages.orders import StopAttempt
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.timeouts import QUOTA_LEASE_S, QUOTA_TRANSIT_S
from map_reduce.messages.work import Failure, MapWork, StartAttempt
from map_reduce.scheduling.loops.ledger import ItemOutcomes
from map_reduce.testing.virtual_cluster.world import SECOND_US
from simulation.loops.plan import BREAKS, CRASHES, CROWDS, CUT_OFF, DIES, EXHAUSTS, KILLS, ItemsPlan
from simulation.loops.workers import LoopWorker, SimulatedCallStream
from simulation.loops.world import LoopWorld

UNCONSUMED_BYTES_MAX = 10_000
"""Maximum total size of the results that can wait for a simulated loop's script."""

LARGE_ITEM_BYTES = 16 << 20

HELD_S_MAX = 30.0

RESULT_S_MAX, ERROR_S_MAX, IDLE_STREAM_S_MAX = 0.2, 3.0, 0.5
"""Delays that rules L9, L10 and L11 tolerate, in addition to network latency."""


class LoopJudge:
    """Tracks the events of one loop, and raises ``Violation`` if rules L1 to L11 are broken.

    Attributes:
        is_over: whether the script has closed the loop or was killed.
    """

    def __init__(self, world: LoopWorld, job_id: str, plan: ItemsPlan) -> None:
        self.job_id = job_id
        self.plan = plan
        self.is_over = False
        self._world = world
        self._now_s = world.time.now_s
        self._delay_s = world.plan.delay_us_max / SECOND_US
        # For each item that has an outcome, whether the item was skipped.
        self._is_skipped: dict[int, bool] = {}
        # The size of each group of outcomes that the script has not consumed, by its first item.
        self._unconsumed: dict[int, int] = {}
        self._ordered: set[int] = set()
        # The time at which each undelivered group of outcomes became ready, by its first item.
        self._ready_s: dict[int, float] = {}
        self._calls = 0
        # The time at which the script resumes after its latest pause.
        self._resumed_s = 0.0
        self._first_bad = -1 if plan.skips else min(plan.bad, default=-1)
        # When the first bad item last failed, and since when its error has been due for delivery.
        self._failed_s = self._error_waits_s = -math.inf
        self._has_verdict = False
        # For each call stream, the time since which another job has been waiting on its node.
        self._contested_s: dict[SimulatedCallStream, float] = {}

    def _require(self, holds: object, violation: str) -> None:
        self._world.require(holds, f"{violation} ({self.job_id}, at {self._now_s():.1f} s)")

    def _list_workers(self) -> Iterator[LoopWorker]:
        for node in self._world.nodes.values():
            for worker in node.pool.workers:
                if isinstance(worker, LoopWorker) and worker.judge is self:
                    yield worker

    def record_ready(self, first: int) -> None:
        if first not in self._is_skipped:
            self._ready_s.setdefault(first, self._now_s())

    def record_failure(self, number: int) -> None:
        if number == self._first_bad:
            self._failed_s = self._error_waits_s = self._now_s()

    def record_error_ready(self) -> None:
        """Record that the loop's error is available to the script."""
        self._has_verdict = True

    def record_taken(self, first: int) -> None:
        del self._unconsumed[first]

    def record_pause(self, duration_s: float, *, is_connected: bool) -> None:
        self._resumed_s = max(self._resumed_s, self._now_s() + duration_s)
        if not is_connected and duration_s > HELD_S_MAX:
            self._world.time.after(HELD_S_MAX, self._check_holdings)

    def record_over(self) -> None:
        self.is_over = True
        self._world.time.after(HELD_S_MAX, self._check_holdings)

    def _check_holdings(self) -> None:
        for number, node in self._world.nodes.items():
            held = node.list_holdings(self.job_id) if node.is_alive else ()
            self._require(not held, f"L8: node {number} still has {held}")

    def check_order(self, order: LoopOrder) -> None:
        """Check that an order starts no new item while too many bytes of results are waiting (L7).

        An item that was started before can always be restarted, because it has already passed this
        check.
        """
        if isinstance(order, StopAttempt) and not order.if_waiting:
            # A result that is in transit when its attempt is stopped is legitimately dropped.
            self._ready_s.clear()
        if (items := list_items(order)) and items[-1] not in self._ordered:
            size_bytes = sum(self._unconsumed.values())
            is_allowed = size_bytes < UNCONSUMED_BYTES_MAX or items[-1] < min(self._unconsumed)
            self._require(is_allowed, f"L7: item {items[-1]} starts behind {size_bytes} bytes")
        self._ordered.update(items)

    def check_queue(self, queue: Sequence[int]) -> None:
        """Check the number of large items that a call stream has received but not admitted (L7)."""
        assert self.plan.limits is not None
        large = sum(number in self.plan.large_items for number in queue)
        allowed = 2 * max(1, self.plan.limits.concurrency)
        self._require(large <= allowed, f"L7: a lane queues {large} large items")

    def check_outcomes(self, outcomes: ItemOutcomes) -> None:
        numbers = range(outcomes.first, outcomes.end)
        expected = [number for number in numbers if number not in outcomes.left_out]
        results = [*map(int, outcomes.results.split())]
        self._require(results == expected, f"L1: {numbers} has the results {results}")
        is_new = self._is_skipped.keys().isdisjoint(numbers)
        self._require(is_new, f"L1: an item of {numbers} has a second outcome")
        self._is_skipped.update((number, number in outcomes.left_out) for number in numbers)
        self._unconsumed[outcomes.first] = len(outcomes.results)
        for number in numbers:
            self._ready_s.pop(number, None)

    def check_call(self) -> None:
        """Count a call that is starting, and check the call limits (L5).

        Calls that outlast their call stream's lease are ignored, because no scheduler could track
        them.
        """
        limits = self.plan.limits
        assert limits is not None
        self._calls += 1
        self._world.verdict.work["calls"] += 1
        streams = [
            worker
            for worker in self._list_workers()
            if isinstance(worker, SimulatedCallStream) and worker.has_lease
        ]
        calls = sum(len(stream.in_flight) for stream in streams)
        rate = sum(each.allowance.rate_per_s for each in streams if each.first_item is not None)
        self._require(calls <= (limits.concurrency or calls), f"L5: {calls} calls are in flight")
        self._require(rate <= 1.001 * (limits.rate_per_s or math.inf), f"L5: the rate is {rate}")
        is_allowed = limits.calls_max is None or self._calls <= limits.calls_max
        self._require(is_allowed, f"L5: {self._calls} calls have begun")

    def check_waiting(self) -> None:
        """Check rules L9 to L11. Call this several times a second while the script is running."""
        calm_s = max(self._world.calm_s, self._resumed_s)
        self._check_results(calm_s)
        self._check_error(calm_s)
        self._check_idle_streams(calm_s)

    def _check_results(self, calm_s: float) -> None:
        """Check that ready results are delivered promptly (L9).

        Results from before a fault are exempt because they can be lost, and results after the first
        bad item because they are not needed.
        """
        for first, ready_s in self._ready_s.items():
            if ready_s > calm_s + 4 * self._delay_s and not 0 <= self._first_bad < first:
                is_due = self._now_s() - ready_s > RESULT_S_MAX + 3 * self._delay_s
                self._require(self._has_verdict or not is_due, f"L9: the result of {first} waits")

    def _check_error(self, calm_s: float) -> None:
        """Check that the loop's error does not wait for a later item (L10).

        A failure from before a fault is exempt because it can be lost. Loops with ``calls_max`` are
        exempt because a retry can legitimately wait for quota that other attempts have not used.
        """
        now_s = self._now_s()
        limits = self.plan.limits
        if self._failed_s <= calm_s or (limits and limits.calls_max is not None):
            return
        items = [worker.first_item for worker in self._list_workers()]
        earliest = min((item for item in items if item is not None), default=-1)
        pools = (node.pool for node in self._world.nodes.values())
        awaits_other_jobs = any(self.job_id in p.waiting_jobs - p.running_jobs for p in pools)
        is_due = min(self._unconsumed, default=math.inf) > self._first_bad and not self._has_verdict
        if earliest <= self._first_bad or awaits_other_jobs or not is_due:
            self._error_waits_s = now_s
        allowed_s = ERROR_S_MAX + 12 * self._delay_s
        if limits is not None:
            # A stopped call stream's quota is released only when its lease expires.
            allowed_s += QUOTA_LEASE_S + QUOTA_TRANSIT_S
        is_in_time = now_s - self._error_waits_s <= allowed_s
        self._require(is_in_time, f"L10: the error of {self._first_bad} waits for item {earliest}")

    def _check_idle_streams(self, calm_s: float) -> None:
        now_s = self._now_s()
        self._contested_s = {
            stream: self._contested_s.get(stream, now_s)
            for node in self._world.nodes.values()
            if node.pool.waiting_jobs - {self.job_id}
            for stream in node.pool.workers
            if isinstance(stream, SimulatedCallStream) and stream.judge is self
        }
        for stream, since_s in self._contested_s.items():
            held_s = min(stream.idle_s, now_s - max(since_s, calm_s))
            is_in_time = held_s <= IDLE_STREAM_S_MAX + 6 * self._delay_s
            self._require(is_in_time, f"L11: lane {stream.order.attempt.task} holds a slot")

    def check_end(self, failure: Failure | None) -> None:
        """Check rules L2, L3 and L6 once the script has received the last result or an error."""
        plan = self.plan
        work = self._world.verdict.work
        skipped = {number for number, is_skipped in self._is_skipped.items() if is_skipped}
        if failure is None:
            work["loops are done"] += 1
            self._require(len(self._is_skipped) == plan.items, "L2: outcomes are missing")
            self._require(skipped == plan.bad.keys(), f"L2: {skipped} are left out")
        elif failure.kind == CallLimitError.__name__:
            work["loops need more calls"] += 1
            assert plan.limits is not None
            faults = {*plan.bad.values(), *(act.kind for act in self._world.plan.acts)}
            has_losses = not faults.isdisjoint(
                (BREAKS, CRASHES, EXHAUSTS, CUT_OFF, DIES, KILLS, CROWDS)
            )
            is_spent = self._calls == plan.limits.calls_max
            self._require(is_spent or has_losses, f"L6: only {self._calls} calls")
        else:
            work["loops fail at an item"] += 1
            self._require(f"item {self._first_bad} " in failure.message, f"L3: {failure.message}")
            missing = {*range(self._first_bad)} - self._is_skipped.keys()
            self._require(not missing, f"L3: {missing} lack their results")


def list_items(order: LoopOrder) -> Sequence[int]:
    """Return the numbers of the items that an order assigns to a worker."""
    if isinstance(order, FeedCallStream):
        return [item.split.first_index for item in order.items]
    if isinstance(order, StartAttempt) and isinstance(work := order.work, MapWork):
        assert isinstance(work.split, InlineItems)
        offset = work.split.first_index
        return range(offset + work.first, offset + (work.last or work.split.count))
    return ()
