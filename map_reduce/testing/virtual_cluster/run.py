"""Runs one simulated job under one fault plan, and checks the outcome.

A :class:`JobRun` checks these rules, and ``simulation/jobs/run.py`` adds J1 and J7:

J2  The result is correct: it contains each part of the map output exactly once, in split order. The
    result of a user's job equals the result of a sequential run.
J3  The job finishes within ``JOB_END_S_MAX`` after the last fault. A pipeline gets this time for
    each stage. On overloaded nodes, the job gets more time, and must have few takeovers.
J4  If master crashes are the only faults, and the job is not cancelled, records are mapped again
    only in these cases:
    - Their output or attempt was lost with its node.
    - A reduce attempt cannot use pre-summed outputs. This allows one repeat for each master that
      started such an attempt. A master that adopted such an attempt can also repeat the map, if it
      receives the attempt's report and the ledger has no recomputed output.
    Cancellation is excluded because it stops attempts even if the master dies before recording it.
J5  All nodes learn that the job has finished.
J6  Every map attempt, under any master, receives the bounds from the specification, so that all
    attempts of a sorting job agree on each key's partition.
"""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import msgspec

from map_reduce.dht.records.lease import Lease
from map_reduce.dht.records.record import Birth
from map_reduce.errors import ClusterError
from map_reduce.messages import OutputPart
from map_reduce.messages.identifiers import Address
from map_reduce.messages.records import RecordState
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.stored_state import JobEnd, JobState, decode_parts
from map_reduce.testing.virtual_cluster.cluster import SimulatedAttempt, SimulatedCluster
from map_reduce.testing.virtual_cluster.node import SimulatedNode
from map_reduce.testing.virtual_cluster.plan import FAULTS_END_S, JobFault, JobPlan
from map_reduce.testing.virtual_cluster.work import SimulatedWork
from map_reduce.testing.virtual_cluster.world import (
    SECOND_US,
    TIMEOUT_S,
    Network,
    RandomStream,
    World,
)

JOB_END_S_MAX = 60.0

SLOW_STEPS_MAX = 1000
"""Extra time per stage on overloaded nodes, as a multiple of the longest wait for a CPU."""

LATENCY_US = (1_000, 30_000)

FAILURE_DETECTION_S = 1.5
"""Delay until a dead node disappears from the other nodes' member lists."""


class JobVerdict(NamedTuple):
    """The result of checking a simulated run, with its statistics and trace."""

    violation: str | None
    events: int
    # The duration of the run, in virtual time.
    seconds: float
    takeovers: int
    attempts: int
    # A hash of the run's trace.
    digest: str
    # The human-readable trace, if it was requested.
    lines: tuple[str, ...] = ()


class JobRun:
    """One simulated run of a job under a fault plan."""

    cluster_type: type[SimulatedCluster] = SimulatedCluster

    def __init__(self, plan: JobPlan, work: SimulatedWork, *, readable: bool = False) -> None:
        self.plan = plan
        draws = RandomStream(plan.seed, "job network")
        self.network = Network(draws, delay_us=LATENCY_US, loss=plan.loss, doubling=plan.doubling)
        addresses = [Address(f"n{number}", 1) for number in range(plan.nodes)]
        wait_us = partial(draws.heavy_tailed_int, 0, int(plan.step_s_max * SECOND_US))
        self.world = World(
            addresses,
            self.network,
            timeout_s=TIMEOUT_S + plan.allowance_s,
            readable=readable,
            overload=wait_us if plan.step_s_max else None,
        )
        self.cluster = self.cluster_type(
            self.world,
            work,
            listed=self.listed,
            blocks=work.blocks,
            heavy=plan.heavy,
            backups=not plan.calm,
            allowance_s=plan.allowance_s,
        )
        self.nodes = [
            SimulatedNode(
                self.cluster, number, plan.slots, RandomStream(plan.seed, f"node {number}")
            )
            for number in range(plan.nodes)
        ]
        for node in self.nodes:
            self.world.add_host(node)
        self.gone_s: dict[int, float] = {}
        # Set when the final checks start. No faults are injected after that.
        self.judged = False
        members = tuple(node.replica for node in self.nodes[:5])
        self.cluster.birth = birth = Birth(b"about", b"nonce", members)
        self.cluster.spec = work.spec(birth, plan)
        self.specification = self.cluster.hold(
            birth.name, msgspec.msgpack.encode(self.cluster.spec)
        )
        for node in self.nodes:
            node.masters.watcher.changed(birth.name)

    def listed(self) -> tuple[NodeSlots, ...]:
        """Return the member list that all nodes see. Dead nodes remain in it for
        ``FAILURE_DETECTION_S``."""
        return tuple(
            NodeSlots(node.member, self.plan.slots)
            for node in self.nodes
            if node.up or self.world.now_s() < self.gone_s[node.number]
        )

    def run(self) -> JobVerdict:
        plan = self.plan
        world = self.world
        self._schedule_faults()
        world.after(FAULTS_END_S + 7, self.network.heal)
        if plan.submitted:
            self.nodes[0].masters.submit(self.cluster.spec.job_id, self.specification)
        stages = 1 if self.cluster.spec.plan is None else len(self.cluster.spec.plan.stages)
        stage_s_max = JOB_END_S_MAX + SLOW_STEPS_MAX * plan.step_s_max
        world.run((FAULTS_END_S + 7 + stages * stage_s_max) * SECOND_US, self._is_over)
        self.judged = True
        world.overload = None
        self.network.heal()
        return JobVerdict(
            self._violation(),
            world.trace.events,
            world.now_s(),
            self.cluster.takeovers,
            len(self.cluster.runs),
            world.trace.digest(),
            tuple(world.trace.lines or ()),
        )

    def _schedule_faults(self) -> None:
        for act in self.plan.acts:
            self.world.at(act.at_us, None, self._apply, act)

    def _apply(self, act: JobFault) -> None:
        number = act.nodes[0]
        node = self._master() if number < 0 else self.nodes[number]
        if node is not None and node.up and not self.judged:
            self._apply_to(node, act)

    def _apply_to(self, node: SimulatedNode, act: JobFault) -> None:
        world = self.world
        _, *others = act.nodes
        if act.kind in ("crash", "vanish"):
            node.up = False
            node.vanished = act.kind == "vanish"
            self.gone_s[node.number] = world.now_s() + FAILURE_DETECTION_S
            world.after(FAILURE_DETECTION_S, self._notify_masters)
        elif act.kind == "pause":
            node.pause(act.duration_us)
        elif others != [node.number]:
            self.network.part(node.number, *others)
            world.at(act.duration_us, None, self.network.join, node.number, *others)

    def _master(self) -> SimulatedNode | None:
        masters = [node for node in self.nodes if node.up and node.jobs.leads]
        return masters[-1] if masters else None

    def _notify_masters(self) -> None:
        for node in self.nodes:
            self.world.at(0, node, self._notify_master, node)

    def _notify_master(self, node: SimulatedNode) -> None:
        node.masters.nodes_changed(self.listed())

    def _is_over(self) -> bool:
        return all(node.jobs.over for node in self.nodes if node.up)

    def _violation(self) -> str | None:
        job_end = self._read_job_end()
        if job_end is None:
            return f"J3: the job has not ended after {self.world.now_s():.0f} s"
        return self._check_job_end(job_end)

    def _check_job_end(self, ending: JobEnd) -> str | None:
        if ending.failure is not None:
            return f"J2: the job has failed: {ending.failure.message}"
        if (problem := self.cluster.work.wrong(ending)) is not None:
            return f"J2: {problem}"
        if not self._is_over():
            return "J5: a node does not know that the job has ended"
        if (problem := self._check_bounds()) is not None:
            return f"J6: {problem}"
        if self.plan.calm and (problem := self._check_repeated_work()) is not None:
            return f"J4: {problem}"
        return None

    def _read_job_end(self) -> JobEnd | None:
        """Read the job's outcome from its DHT record. Return None if there is no outcome yet."""
        endings: list[JobEnd | None] = []
        node = next(node for node in self.nodes if node.up)
        assert self.cluster.birth is not None
        record = self.cluster.birth.record()

        def on_read(state: RecordState | None, error: ClusterError | None) -> None:
            payload = b"" if state is None else Lease.decode(state.value).payload
            endings.append(JobState.decode(payload).ending if payload else None)

        node.paused_until_us = 0
        driver = node.driver
        node.run(driver.settle(driver.proposer.read(record), JOB_END_S_MAX), on_read)
        self.world.run(self.world.now_us + 30 * SECOND_US, lambda: bool(endings))
        ending = endings[0] if endings else None
        if ending is None:
            return None
        parts = ending.parts
        if ending.parts_ref is not None:
            parts = decode_parts(self.cluster.blocks[ending.parts_ref.name])
        parts = tuple(map(self._inline_part_data, parts))
        return msgspec.structs.replace(ending, parts=parts, parts_ref=None)

    def _inline_part_data(self, part: OutputPart) -> OutputPart:
        """Return the result part with its data inlined, if the data is stored in a block."""
        if part.ref is None or part.ref.name not in self.cluster.blocks:
            return part
        data = self.cluster.blocks[part.ref.name]
        return msgspec.structs.replace(part, inline=data, ref=None)

    def _check_bounds(self) -> str | None:
        bounds = {run.bounds for run in self.cluster.runs if run.bounds is not None}
        return (
            f"maps had the bounds {sorted(bounds)}" if bounds - {self.cluster.spec.bounds} else None
        )

    def _check_repeated_work(self) -> str | None:
        dead = {node.number for node in self.nodes if not node.up}
        rejected = {run.attempt.epoch for run in self.cluster.runs if run.rejected_sources}
        runs: dict[tuple[int, int, int], list[SimulatedAttempt]] = {}
        for run in self.cluster.runs:
            for record in run.records:
                runs.setdefault((run.attempt.stage, run.attempt.task, record), []).append(run)
        for (_, split, record), attempts in runs.items():
            alive = [run for run in attempts if run.node not in dead and not run.failed]
            if len(alive) > 1 + len(rejected | self._epochs_that_may_remap(alive)):
                when = ", ".join(f"{r.attempt} in epoch {r.attempt.epoch}" for r in attempts)
                return f"record {record} of split {split} was mapped again: {when}"
        return None

    def _epochs_that_may_remap(self, attempts: list[SimulatedAttempt]) -> set[int]:
        """Return the epochs of the masters that were allowed to rerun one of these map attempts.

        The reason is that an adopted reduce attempt rejected an output that was still in the
        ledger.
        """
        repeats = [run.attempt for run in attempts if run.again]
        if not repeats:
            return set()
        schedulers = self.cluster.schedulers
        rejecting = {run.attempt for run in self.cluster.runs if run.rejected_sources}
        notified = {each.epoch for each in schedulers if not each.reported.isdisjoint(rejecting)}
        written = (each.epoch for each in schedulers if not each.written.isdisjoint(repeats))
        last = min(written, default=self.cluster.last_epoch)
        return {
            repeat.epoch for repeat in repeats if repeat.epoch in notified and repeat.epoch <= last
        }
