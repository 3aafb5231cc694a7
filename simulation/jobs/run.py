"""Runs a job with restarts, cancellations and faults between stages, and checks two extra rules.

J1  The scheduler's invariants hold after each event of each master. In particular, nothing depends
    on an output before it is in the ledger, the job's outcome is written before it is reported, and
    no slot is idle while a task waits.
J7  If a node receives a request to cancel the job and stays alive, new attempts soon stop, and the
    reported outcome is either the cancellation or the result.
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
"""Maximum number of unnecessary takeovers from overloaded masters.

After this many takeovers, the lease is longer than the slowest step.
"""

CANCEL_S_MAX = 1.5
"""Maximum time until the master learns of a cancellation, in the absence of faults."""

RECOVERY_S = 8.0
"""Maximum time after any fault until a master is running the job again."""


class CheckedRun(JobRun):
    """One run of a job under a plan from ``plan.py``, which also checks rules J1 and J7."""

    cluster_type = CheckedCluster

    def __init__(self, plan: JobPlan, work: SimulatedWork, *, readable: bool = False) -> None:
        super().__init__(plan, work, readable=readable)
        self.cluster.on_store = self._on_store
        # The time at which a node accepted a request to cancel the job.
        self.cancelled_s: float | None = None
        # The faults scheduled so far, with times relative to the start of the run.
        self.scheduled: list[JobFault] = []
        # The first stage whose completion no master has started to write.
        self._stage = 1
        # The number of nodes that are down and will restart.
        self._restarting = 0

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
        self.world.add_host(node)
        node.masters.watcher.changed(self.cluster.spec.job_id)
        self._notify_masters()

    def _is_over(self) -> bool:
        return bool(self.cluster.problems) or (not self._restarting and super()._is_over())

    def _violation(self) -> str | None:
        if self.cluster.problems:
            return f"J1: {self.cluster.problems[0]}"
        return super()._violation()

    def _check_job_end(self, ending: JobEnd) -> str | None:
        takeovers = self.cluster.last_epoch - 1
        if self.plan.step_s_max and takeovers > len(self.plan.acts) + NEEDLESS_TAKEOVERS_MAX:
            return f"J3: the job was taken over {takeovers} times"
        if (problem := self._check_cancellation()) is not None:
            return f"J7: {problem}"
        if self.cancelled_s is not None and ending.progress.phase == "cancelled":
            return None if self._is_over() else "J5: a node does not know that the job has ended"
        return super()._check_job_end(ending)

    def _check_cancellation(self) -> str | None:
        cancelled_s = self.cancelled_s
        acts = self.scheduled
        cancel_nodes = {act.nodes[0] for act in acts if act.kind == "cancel"}
        if cancelled_s is None or not any(self.nodes[number].up for number in cancel_nodes):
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
