"""Schedules what is special about a stage whose function has a concurrency, a rate or retries."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from map_reduce.jobs.scheduling.breaker import CircuitBreaker
from map_reduce.jobs.scheduling.call_shares import CallShares
from map_reduce.jobs.scheduling.call_tasks import count_streamed_records, divide_among_lanes
from map_reduce.jobs.scheduling.effects import Allow
from map_reduce.jobs.scheduling.ledger import Ledger
from map_reduce.jobs.scheduling.placement import NodeTable
from map_reduce.jobs.scheduling.tasks import Attempt, Task
from map_reduce.messages import (
    AttemptId,
    CallProgress,
    CallStatus,
    CallWork,
    JobSpec,
    MapOutput,
    MapWork,
    Work,
)

RATE_WINDOW_S = 5.0
"""The calls a second that users see are the mean over this time."""


class CallStage:
    """Decides how many attempts run, tells them their shares, and counts their calls.

    Args:
        attempts: the scheduler's attempts in flight.
    """

    def __init__(
        self,
        spec: JobSpec,
        ledger: Ledger,
        nodes: NodeTable,
        attempts: Mapping[AttemptId, Attempt],
        *,
        epoch: int,
        lease_s: float,
        can_change: bool,
    ) -> None:
        assert ledger.stage.calls is not None
        self.limits = ledger.stage.calls
        self.shares = CallShares(self.limits, epoch, lease_s, can_change)
        self.breaker = CircuitBreaker(self.limits.concurrency)
        self._spec = spec
        self._epoch = epoch
        self._ledger = ledger
        self._nodes = nodes
        self._attempts = attempts
        self._is_taken_over = False
        self._statuses: dict[AttemptId, CallStatus] = {}
        self._started = self._retried = 0
        self._record_s: float | None = None  # in the last task that has made calls
        self._recent = 0  # calls that have begun under this master
        self._samples: deque[tuple[float, int]] = deque()  # times, and that number at each

    @property
    def _lanes(self) -> int:
        slots = self._nodes.slots_total
        return min(slots, self.limits.concurrency or slots)

    @property
    def has_short_tasks(self) -> bool:
        """Whether each task is cut to :meth:`task_records` when it begins."""
        stage = self._ledger.stage
        is_awaited = stage.streams and stage.has_loop
        return bool(is_awaited and stage.records_at_a_time and self.limits.concurrency)

    def task_records(self) -> int:
        return count_streamed_records(self.limits, max(1, self._lanes), self._record_s)

    def divide_tasks(self) -> None:
        """Divide the tasks that have not begun, if slow calls will not divide them."""
        if self.limits.concurrency and not self.has_short_tasks:
            divide_among_lanes(self._ledger, max(1, self._lanes))

    def take_over(self, now_s: float) -> None:
        """Continue with the adopted attempts and the committed tasks of another master."""
        self._is_taken_over = True
        self.shares.take_over([*self._attempts], now_s)
        for counts in map(self._ledger.counts_of, self._ledger.map_tasks()):
            self._started += counts.calls_started
            self._retried += counts.calls_retried

    def count_startable(self, tasks: int) -> int:
        """How many of so many waiting tasks should begin, if there are shares for them."""
        if not (tasks and self.shares.is_limited):
            return tasks
        nodes = self._nodes.with_room(readers_only=False, queueing=False)
        free_slots = sum(-node.queued for node in nodes)
        return max(0, min(tasks, free_slots, self._lanes - len(self._attempts)))

    def begin(self, id_: AttemptId, task: Task, work: Work, openings: int, now_s: float) -> Work:
        """Return the work of a new attempt with its share, as one of so many that begin now."""
        assert isinstance(work, MapWork)
        allowance = self.shares.begin(id_, openings, now_s)
        tokens = () if self._spec.cache is None else self._spec.cache.tokens
        is_repeat = task.is_repeat or self._is_taken_over
        calls = CallWork(self.limits, allowance, is_repeat, tokens, self._spec.name)
        return replace(work, cache=None, calls=calls)

    def note(self, attempt: Attempt, status: CallStatus, now_s: float) -> Iterator[Allow]:
        """Note the status in a heartbeat. Yields an order if a lease is to be renewed."""
        self._count(attempt.id, status.started, status.retried)
        self.breaker.note(attempt.id, status.streak, now_s)
        known = self._statuses.get(attempt.id, status)
        self._statuses[attempt.id] = status if status.started >= known.started else known
        if (allowance := self.shares.note(attempt.id, status, now_s)) is not None:
            yield Allow(attempt.node.member, attempt.id, allowance)

    def note_output(self, attempt: Attempt, output: MapOutput, now_s: float) -> None:
        """Count the calls that an attempt has made since its last status."""
        self._count(attempt.id, output.counts.calls_started, output.counts.calls_retried)
        if output.counts.calls_started:
            self._record_s = output.counts.wall_s / min(
                output.counts.calls_started, output.counts.records_in or 1
            )
        if output.streak is not None:
            self.breaker.note(attempt.id, output.streak, now_s)

    def end(self, attempt: Attempt, now_s: float, *, may_run: bool) -> None:
        """Forget an attempt. ``may_run``: it is not known to have ended."""
        self._statuses.pop(attempt.id, None)
        self.breaker.forget(attempt.id)
        self.shares.end(attempt.id, now_s, may_run=may_run)

    def rebalance(self, waiting: int, now_s: float) -> Iterator[Allow]:
        """Yield the orders that move shares, with room for so many ``waiting`` tasks."""
        for id_, allowance in self.shares.rebalance(self.count_startable(waiting), now_s):
            yield Allow(self._attempts[id_].node.member, id_, allowance)

    def sample(self, now_s: float) -> None:
        """Note the number of calls so far. Called at each tick."""
        self._samples.append((now_s, self._recent))
        while now_s - self._samples[0][0] > RATE_WINDOW_S:
            self._samples.popleft()

    def progress(self) -> CallProgress:
        per_s = 0.0
        if self._samples:
            (first_s, first), (last_s, last) = self._samples[0], self._samples[-1]
            per_s = (last - first) / (last_s - first_s) if last_s > first_s else 0.0
        statuses = self._statuses.values()
        return CallProgress(
            per_s=per_s,
            in_flight=sum(status.in_flight for status in statuses),
            waiting=sum(status.waiting for status in statuses),
            started=self._started,
            retried=self._retried,
        )

    def _count(self, id_: AttemptId, started: int, retried: int) -> None:
        known = self._statuses.get(id_)
        new = started if known is None else max(0, started - known.started)
        self._started += new
        self._retried += retried if known is None else max(0, retried - known.retried)
        if known is not None or id_.epoch == self._epoch:
            self._recent += new
