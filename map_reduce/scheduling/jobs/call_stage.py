"""Extra scheduling logic for a stage with a concurrency limit, a rate limit or retries."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property

from msgspec.structs import replace

from map_reduce.errors import ConfigError
from map_reduce.messages import (
    AttemptId,
    CallProgress,
    CallStatus,
    CallWork,
    Failure,
    JobSpec,
    MapOutput,
    MapWork,
    Work,
    add_counts,
)
from map_reduce.messages.calls import HoldVerdict
from map_reduce.messages.splits import count_split_records
from map_reduce.scheduling.jobs.call_budget import CallBudget
from map_reduce.scheduling.jobs.call_quotas import CallQuotas
from map_reduce.scheduling.jobs.call_tasks import (
    can_prioritize_first_attempt,
    count_streamed_records,
    divide_among_attempts,
    max_partial_outputs,
)
from map_reduce.scheduling.jobs.circuit_breaker import CircuitBreaker
from map_reduce.scheduling.jobs.effects import Allow
from map_reduce.scheduling.jobs.ledger import Ledger
from map_reduce.scheduling.jobs.placement import NodeTable
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask, Task

RATE_WINDOW_S = 5.0
"""The window over which the displayed call rate is averaged."""


class CallStage:
    """Limits how many of a stage's attempts run, sends them their quotas, and counts their calls.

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
        self.shares = CallQuotas(self.limits, epoch, lease_s, can_change)
        self.breaker = CircuitBreaker(self.limits.concurrency)
        self.budget = None if self.limits.calls_max is None else CallBudget(self.limits)
        self._can_change = can_change
        self._spec = spec
        self._epoch = epoch
        self._ledger = ledger
        self._nodes = nodes
        self._attempts = attempts
        self._is_taken_over = False
        self._statuses: dict[AttemptId, CallStatus] = {}
        self._started = self._retried = 0
        # Time per record in the most recent task that made calls.
        self._record_s: float | None = None
        self._recent = 0  # calls started under this master
        self._samples: deque[tuple[float, int]] = deque()  # (time, value of _recent)

    @property
    def _concurrent_attempts(self) -> int:
        slots = self._nodes.slots_total
        return min(slots, self.limits.concurrency or slots)

    @cached_property
    def _records(self) -> int:
        return sum(count_split_records(split) or 0 for split in self._ledger.splits)

    @property
    def _can_move(self) -> bool:
        """Whether records that cannot connect can move to another node."""
        return self._can_change and len([*self._nodes.list_eligible_nodes(readers_only=False)]) > 1

    @property
    def _is_limited_and_streaming(self) -> bool:
        """Whether the stage has a concurrency limit, and streams its results to a loop."""
        return self._ledger.stage.has_partial_outputs and self._ledger.stage.has_loop

    @property
    def has_short_tasks(self) -> bool:
        """Whether each task is shortened to :meth:`task_records` records when it starts."""
        can_prefer = self._can_change and can_prioritize_first_attempt(
            self.limits, self._concurrent_attempts
        )
        return self._is_limited_and_streaming and not can_prefer

    def task_records(self) -> int:
        return count_streamed_records(
            self.limits, max(1, self._concurrent_attempts), self._record_s
        )

    def divide_tasks(self) -> None:
        """Divide the pending tasks among the concurrent attempts before any of them starts.

        This applies only to stages that have a concurrency limit and do not use short tasks.
        """
        if self.limits.concurrency and not self.has_short_tasks:
            divide_among_attempts(self._ledger, max(1, self._concurrent_attempts))

    def take_over(self, calls_reserved: int, now_s: float) -> None:
        """Resume with the running attempts and committed tasks of a previous master."""
        self._is_taken_over = True
        self.shares.take_over([*self._attempts], now_s)
        if self.budget is not None:
            self.budget.take_over(calls_reserved, [*self._attempts])
        for counts in map(self._ledger.counts_of, self._ledger.map_tasks()):
            self._started += counts.calls_started
            self._retried += counts.calls_retried

    def verdict(self) -> Failure | None:
        """Return the job's failure if the stage cannot continue making calls, or else None."""
        if self.budget is None:
            return self.breaker.verdict()
        if not self._can_change:
            return Failure(
                ConfigError.__name__,
                f"{self.limits.step}: calls_max does not work on Dask, Ray, Spark or an executor, "
                "which can rerun a task on their own; use ServerInterface() or a ring",
            )
        return self.breaker.verdict() or self.budget.verdict()

    def plan_reservation(self) -> int | None:
        """Return the number of calls to reserve in the job's record, if it must be raised."""
        return (
            None
            if self.budget is None
            else self.budget.plan_reservation(max(1, self._concurrent_attempts))
        )

    def count_startable(self, tasks: int) -> int:
        """Return how many of the waiting ``tasks`` should start, if quota is available."""
        if not (tasks and self.shares.is_limited):
            return tasks
        if self.budget is not None and not self.budget.is_ready:
            return 0
        nodes = self._nodes.with_capacity(readers_only=False, queueing=False)
        free_slots = sum(-node.queued for node in nodes if not self._nodes.is_replaced(node))
        return max(0, min(tasks, free_slots, self._concurrent_attempts - len(self._attempts)))

    def start_attempt(
        self,
        id_: AttemptId,
        task: Task,
        work: Work,
        openings: int,
        now_s: float,
        verdict: HoldVerdict | None,
    ) -> Work:
        """Register a new attempt, and return its work with a call quota added.

        ``openings`` is the number of attempts that are starting now and share the free quota.
        """
        assert isinstance(work, MapWork)
        total = None if self.budget is None else self.budget.start_attempt(id_, openings)
        allowance = self.shares.start_attempt(id_, openings, now_s, total, verdict)
        tokens = () if self._spec.cache is None else self._spec.cache.tokens
        is_repeat = task.is_repeat or self._is_taken_over
        calls = CallWork(
            self.limits,
            allowance,
            is_repeat,
            tokens,
            self._spec.name,
            can_move=self._can_move,
            moved=tuple(task.moved),
            handovers=task.list_handovers(),
            causes=task.list_causes(),
            has_spare_calls=self.budget is None or self.budget.has_spare_calls(self._records),
        )
        if (
            self._ledger.stage.has_partial_outputs
            and self._can_change
            and isinstance(task, MapTask)
        ):
            calls = replace(calls, pieces_max=max_partial_outputs(self._ledger, task))
        return replace(work, cache=None, calls=calls)

    def record_status(
        self, attempt: Attempt, status: CallStatus, now_s: float, verdict: HoldVerdict | None
    ) -> Iterator[Allow]:
        """Process a heartbeat's call status, and yield an Allow effect if a quota is due."""
        self._count(attempt.id, status.started, status.retried)
        self.breaker.record(attempt.id, status.streak, now_s)
        known = self._statuses.get(attempt.id, status)
        self._statuses[attempt.id] = status if status.started >= known.started else known
        total = None
        if self.budget is not None:
            is_current = self.shares.is_current(attempt.id, status)
            total = self.budget.record_status(attempt.id, status, is_current=is_current)
        allowance = self.shares.record_status(attempt.id, status, now_s, total, verdict)
        if allowance is not None:
            yield Allow(attempt.node.member, attempt.id, allowance)

    def record_output(
        self, attempt: Attempt, output: MapOutput, pieces: Sequence[MapOutput], now_s: float
    ) -> None:
        """Count the calls that an attempt has made since its last status."""
        counts = add_counts(each.counts for each in (*pieces, output))
        self._count(attempt.id, counts.calls_started, counts.calls_retried)
        self.settle(attempt, counts.calls_started)
        if counts.calls_started:
            self._record_s = counts.wall_s / min(counts.calls_started, counts.records_in or 1)
        if output.streak is not None:
            self.breaker.record(attempt.id, output.streak, now_s)

    def record_failure(self, attempt: Attempt, started: int | None) -> None:
        """Count the calls that an attempt started before it failed, if their number is known."""
        self._count(attempt.id, started or 0, 0)
        self.settle(attempt, started)

    def settle(self, attempt: Attempt, started: int | None) -> None:
        """Charge the budget for the calls that a finished attempt started, if that is known."""
        if self.budget is not None and started is not None:
            self.budget.settle(attempt.id, started)

    def end(self, attempt: Attempt, now_s: float, *, may_run: bool) -> None:
        """Stop tracking an attempt. ``may_run`` is set if it might still be running."""
        self._statuses.pop(attempt.id, None)
        self.breaker.forget(attempt.id)
        if self.budget is not None:
            self.budget.forget(attempt.id)
        self.shares.end(attempt.id, now_s, may_run=may_run)

    def rebalance(self, waiting: int, now_s: float) -> Iterator[Allow]:
        """Yield Allow effects that rebalance the quotas and free some for ``waiting`` tasks."""
        in_order = self._is_limited_and_streaming and not self.has_short_tasks
        startable = self.count_startable(waiting)
        for id_, allowance in self.shares.rebalance(startable, now_s, in_order=in_order):
            yield Allow(self._attempts[id_].node.member, id_, allowance)

    def sample(self, now_s: float) -> None:
        """Sample the call count, from which the call rate is computed. Called on every tick."""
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
