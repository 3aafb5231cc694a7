"""Simulates the worker processes of a node."""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec

from map_reduce.dht.transport.effects import Sleep
from map_reduce.messages import (
    AttemptId,
    Failed,
    MapOutput,
    MapWork,
    Outcome,
    ReduceWork,
    Rest,
    Running,
    StartAttempt,
    WholeWork,
)
from map_reduce.messages.work import SHARED_S_MIN
from map_reduce.testing.virtual_cluster.cluster import SimulatedAttempt, SimulatedCluster
from map_reduce.testing.virtual_cluster.world import Host, RandomStream, VirtualProcess
from map_reduce.workers.interface import Assignment, OutputData, matches

WORK_MS = (40, 900)

DIVIDE_AFTER_MS = (20, 200)
"""Range of delays after which an attempt with slow records returns its unprocessed records."""

RECORD_S = 0.05


class SimulatedPool:
    """A fake ``WorkerPool`` for one incarnation of a node. ``SimulatedWork`` computes outcomes."""

    def __init__(
        self, cluster: SimulatedCluster, node: Host, draws: RandomStream, slots: int
    ) -> None:
        self.slots = slots
        self._cluster = cluster
        self._node = node
        self._draws = draws
        self._waiting: list[Assignment] = []
        self._running: dict[AttemptId, SimulatedAttempt] = {}

    def submit(self, task: Assignment) -> None:
        self._waiting.append(task)
        self._fill_slots()

    def stop(self, job_id: str, *further: str | int) -> None:
        self._waiting = [
            assignment
            for assignment in self._waiting
            if not matches(assignment.order.attempt, job_id, *further)
        ]
        for attempt in [running for running in self._running if matches(running, job_id, *further)]:
            del self._running[attempt]
        self._fill_slots()

    def withdraw(self, attempt: AttemptId) -> bool:
        waiting = self._waiting
        self._waiting = [task for task in waiting if task.order.attempt != attempt]
        return len(self._waiting) < len(waiting)

    def forget_outputs(self, prefixes: Sequence[str]) -> None:
        """Do nothing, because the simulated node stores the outputs, and not its pool."""

    def running(self) -> tuple[Running, ...]:
        return tuple(Running(attempt, 0, 0) for attempt in self._running)

    def busy(self) -> int:
        return len(self._running) + len(self._waiting)

    def close(self) -> None:
        """Do nothing, because running attempts terminate with their node."""

    def _fill_slots(self) -> None:
        while self._waiting and len(self._running) < self.slots:
            assignment = self._waiting.pop(0)
            order = assignment.order
            run = SimulatedAttempt(order.attempt, self._node.number, self._cluster.world.now_s())
            if isinstance(order.work, MapWork):
                run.bounds = order.work.bounds
                run.again = order.work.again
            self._running[order.attempt] = run
            self._cluster.runs.append(run)
            self._cluster.world.start_process(self._node, self._run(assignment, run))

    def _run(self, assignment: Assignment, run: SimulatedAttempt) -> VirtualProcess[None]:
        order, rest = yield from self._divide_work(assignment, run)
        outcome = yield from self._compute(assignment, order, run)
        output: OutputData = None
        if isinstance(outcome, MapOutput):
            outcome = msgspec.structs.replace(outcome, rest=rest)
            output = b"" if outcome.kept is None else None
        yield Sleep(self._draws.within(*WORK_MS) / 1000)
        # An attempt that was stopped in the meantime reports nothing.
        if self._running.get(run.attempt) is run:
            del self._running[run.attempt]
            run.ended_s = self._cluster.world.now_s()
            run.failed = isinstance(outcome, Failed)
            run.rejected_sources = isinstance(outcome, Failed) and bool(outcome.lost_sources)
            assignment.ended(outcome, output)
            self._fill_slots()

    def _compute(
        self, assignment: Assignment, order: StartAttempt, run: SimulatedAttempt
    ) -> VirtualProcess[Outcome]:
        """Compute the attempt's outcome in zero virtual time.

        ``simulation/jobs/calls.py`` simulates the duration of a pipeline's calls.
        """
        yield from ()
        return self._cluster.work.outcome(order, self._node.number)

    def _divide_work(
        self, assignment: Assignment, run: SimulatedAttempt
    ) -> VirtualProcess[tuple[StartAttempt, Rest | None]]:
        """Randomly return some of an attempt's work to the scheduler.

        The result includes the order for the remaining work.
        """
        order = assignment.order
        rest = None
        work = order.work
        if isinstance(work, ReduceWork) and work.is_divisible and self._draws.chance(0.7):
            at = self._draws.within(work.first_partition + 1, work.last_partition - 1)
            assignment.gave_back(Rest(at, work.last_partition, 0, RECORD_S, 0.0))
            kept = msgspec.structs.replace(work, last_partition=at)
            return msgspec.structs.replace(order, work=kept), None
        if self._cluster.heavy and not isinstance(work, MapWork) and self._draws.chance(0.5):
            yield Sleep(self._draws.within(*DIVIDE_AFTER_MS) / 1000)
            if self._running.get(run.attempt) is run:
                # A ``Rest`` with a start of 0 signals that the attempt is slow to reduce its keys.
                assignment.gave_back(Rest(0, 0, 0, RECORD_S, 0.0))
        if not isinstance(work, MapWork | WholeWork):
            return order, None
        if isinstance(work, WholeWork):
            bounds = self._cluster.spec.bounds
            mapping = MapWork(work.split, work.partitions, bounds, patience_s=work.patience_s)
        else:
            mapping = work
        total = self._cluster.work.records(work.split)
        end = total if mapping.last is None else min(mapping.last, total)
        run.records = range(mapping.first, end)
        gives_back = self._cluster.heavy and math.isfinite(work.patience_s)
        while gives_back and len(run.records) > 1 and self._draws.chance(0.7):
            yield Sleep(self._draws.within(*DIVIDE_AFTER_MS) / 1000)
            if self._running.get(run.attempt) is not run:
                break
            at = run.records[self._draws.within(1, len(run.records) - 1)]
            known = self._draws.within(at, run.records.stop)
            rest = Rest(at, known, 10 * (at - mapping.first), RECORD_S, 0.0)
            if (work.has_idle_slots or assignment.has_idle_slots()) and self._draws.chance(0.7):
                rest = msgspec.structs.replace(
                    rest,
                    record_s=SHARED_S_MIN,
                    # The estimate can be too low or too high.
                    expected=self._draws.within(known, 2 * total),
                    is_for_idle_slots=self._draws.chance(0.7),
                )
            run.records = range(mapping.first, at)
            assignment.gave_back(rest)
        if rest is None:
            return order, None
        mapping = msgspec.structs.replace(mapping, last=rest.first)
        return msgspec.structs.replace(order, work=mapping), rest
