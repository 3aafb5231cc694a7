"""Runs a job with restarts, cancellations and faults between stages, and checks two more rules.

J1  The scheduler's invariants hold, after each event of each master. Among them: nothing follows
    from an output before it is in the ledger, the end is written before it is reported, and no slot
    is free while a task waits.
J7  If a node was asked to cancel the job, and lives, soon no more attempts begin, and the reported
    end is either the cancellation or the result.
"""

from __future__ import annotations

from dataclasses import replace

from map_reduce.messages import Done, names
from map_reduce.scheduling.jobs.stored_state import JobEnd
from map_reduce.testing.virtual_cluster.node import SimulatedNode
from map_reduce.testing.virtual_cluster.plan import JobFault, JobPlan
from map_reduce.testing.virtual_cluster.run import JobRun, JobVerdict
from map_reduce.testing.virtual_cluster.work import SimulatedWork
from map_reduce.testing.virtual_cluster.world import (
    SECOND_US,
    RandomStream,
    silenced_log,
)
from simulation.jobs.checks import CheckedCluster

NEEDLESS_TAKEOVERS_MAX = 4
"""Of overloaded masters. After these the lease is longer than the slowest step."""

CANCEL_S_MAX = 1.5
"""After this time the master knows that the job must end, if no fault happens."""

RECOVERY_S = 8.0
"""After this time another master is at work, after any fault."""


class CheckedRun(JobRun):
    """One run of a job under a plan of ``plan.py``."""

    cluster_type = CheckedCluster

    def __init__(self, plan: JobPlan, work: SimulatedWork, *, readable: bool = False) -> None:
        super().__init__(plan, work, readable=readable)
        self.cluster.on_store = self._on_store
        self.cancelled_s: float | None = None  # when a node agreed to cancel the job
        self.scheduled: list[JobFault] = []  # with their times since the start
        self._stage = 1  # the first one whose end no master has begun to write
        self._restarting = 0  # nodes that are down and will return

    def _schedule_faults(self, stage: int = 0) -> None:
        for act in self.plan.acts:
            if act.stage == stage:
                self.world.at(act.at_us, None, self._apply, act)
                self.scheduled.append(replace(act, at_us=self.world.now_us + act.at_us))

    def _on_store(self, name: str) -> None:
        job_id = self.cluster.spec.job_id
        stage = self._stage
        epochs = range(1, self.cluster.last_epoch + 1)
        if any(name == names.stage_end(job_id, epoch, stage) for epoch in epochs):
            self._stage += 1
            self._schedule_faults(stage)

    def _apply_to(self, node: SimulatedNode, act: JobFault) -> None:
        if act.kind == "restart":
            super()._apply_to(node, replace(act, kind="crash"))
            self._restarting += 1
            self.world.at(act.duration_us, None, self._restart, node)
        elif act.kind == "cancel":
            if isinstance(node.masters.cancel(self.cluster.spec.job_id), Done):
                self.cancelled_s = self.world.now_s()
        else:
            super()._apply_to(node, act)

    def _restart(self, before: SimulatedNode) -> None:
        self._restarting -= 1
        number = before.number
        draws = RandomStream(self.plan.seed, f"node {number} after {before.member.incarnation}")
        node = SimulatedNode(self.cluster, number, self.plan.slots, draws, before)
        self.nodes[number] = node
        self.world.place(node)
        node.masters.watcher.changed(self.cluster.spec.job_id)
        self._notify_masters()

    def _is_over(self) -> bool:
        return bool(self.cluster.problems) or (not self._restarting and super()._is_over())

    def _violation(self) -> str | None:
        if self.cluster.problems:
            return f"J1: {self.cluster.problems[0]}"
        return super()._violation()

    def _check_ending(self, ending: JobEnd) -> str | None:
        takeovers = self.cluster.last_epoch - 1
        if self.plan.step_s_max and takeovers > len(self.plan.acts) + NEEDLESS_TAKEOVERS_MAX:
            return f"J3: the job was taken over {takeovers} times"
        if (problem := self._check_cancellation()) is not None:
            return f"J7: {problem}"
        if self.cancelled_s is not None and ending.progress.phase == "cancelled":
            return None if self._is_over() else "J5: a node does not know that the job has ended"
        return super()._check_ending(ending)

    def _check_cancellation(self) -> str | None:
        cancelled_s = self.cancelled_s
        acts = self.scheduled
        asked = {act.nodes[0] for act in acts if act.kind == "cancel"}
        if cancelled_s is None or not any(self.nodes[number].up for number in asked):
            return None
        ends_us = [act.at_us + act.duration_us for act in acts if act.kind != "cancel"]
        recovered_s = max(ends_us) / SECOND_US + RECOVERY_S if ends_us else 0.0
        last_s = max(cancelled_s, recovered_s) + CANCEL_S_MAX
        late = [run for run in self.cluster.runs if run.began_s > last_s]
        return f"cancelled at {cancelled_s:g} s, and {late[0].attempt} began" if late else None

    def _check_repeated_work(self) -> str | None:
        return super()._check_repeated_work() if self.cancelled_s is None else None


def run_job_plan(plan: JobPlan, work: SimulatedWork, *, readable: bool = False) -> JobVerdict:
    """Run the job under the plan, with the nodes' log silenced."""
    with silenced_log():
        return CheckedRun(plan, work, readable=readable).run()
