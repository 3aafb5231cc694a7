"""Runs a plan of the loop simulator: starts its nodes and scripts, and injects its faults."""

from __future__ import annotations

import tempfile
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from map_reduce.scheduling.loops import lender, lent_loop
from map_reduce.testing.virtual_cluster.plan import PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US
from simulation.loops.judge import HELD_S_MAX, LoopJudge
from simulation.loops.node import LendingNode, LendingPool
from simulation.loops.plan import (
    ABANDONS,
    CANCELLED,
    CROWDS,
    DIES,
    JOINS,
    KILLED,
    KILLS,
    PREEMPTS,
    SCRIPT_FAULTS,
    SLEEPS,
    LoopPlan,
)
from simulation.loops.script import SimulatedScript, name_member
from simulation.loops.workers import LoopWorker
from simulation.loops.world import LoopWorld
from simulation.verdict import Verdict, Violation

RUN_S_MAX = 900


class _LoopPlanRun:
    def __init__(self, world: LoopWorld, folder: Path) -> None:
        self._world = world
        self._time = world.time
        self._folder = folder
        self._numbers = count()
        self._judges: dict[str, LoopJudge] = {}
        self._scripts: list[SimulatedScript] = []

    def carry_out(self) -> None:
        world = self._world
        time = self._time
        for number, slots in enumerate(world.plan.slots):
            self._start_node(number, slots)
        for number, plan in enumerate(world.plan.scripts):
            ids = (f"loop{number}{index}" for index in range(len(plan.loops)))
            judges = [LoopJudge(world, *pair) for pair in zip(ids, plan.loops, strict=True)]
            self._judges.update((judge.job_id, judge) for judge in judges)
            self._scripts.append(SimulatedScript(world, plan, judges))
            self._scripts[-1].read()
        for act in world.plan.acts:
            inject = (
                self._inject_script_fault if act.kind in SCRIPT_FAULTS else self._inject_node_fault
            )
            time.at(act.at_us, None, inject, act)
        time.run(RUN_S_MAX * SECOND_US, self._is_over)
        world.require(self._is_over(), "L4: a loop does not end")
        time.run(time.now_us + HELD_S_MAX * SECOND_US)

    def _is_over(self) -> bool:
        return all(judge.is_over for judge in self._judges.values())

    def _start_node(self, number: int, slots: int) -> None:
        pool = LendingPool(self._time, slots, self._judges)
        pool.is_disconnected = number in self._world.plan.disconnected
        self._world.nodes[number] = LendingNode(pool, self._folder / str(next(self._numbers)))

    def _announce(self, act: PlanEvent) -> None:
        self._world.log("***", act)
        self._world.verdict.work[act.kind] += 1

    def _inject_node_fault(self, act: PlanEvent) -> None:
        [number] = act.nodes
        world = self._world
        time = self._time
        node = world.nodes.get(number)
        if node is not None and not node.is_reachable:
            return
        self._announce(act)
        if node is None:
            assert act.kind == JOINS
            self._start_node(number, 2)
        elif act.kind == KILLS:
            workers = [worker for worker in node.pool.workers if isinstance(worker, LoopWorker)]
            for worker in workers[:1]:
                worker.crash(is_killed=True)
        elif act.kind == CROWDS:
            # A lowered limit can delay errors for as long as it lasts.
            world.calm_s = RUN_S_MAX
            for delay_us in range(0, act.duration_us, SECOND_US // 16):
                time.at(delay_us, None, node.pool.kill_crowded_worker)
        elif act.kind == PREEMPTS:
            job_id = f"job{next(self._numbers)}"
            node.pool.add_other_job(job_id, world.draw.within(1, node.pool.slots))
            time.at(act.duration_us, None, node.pool.stop, job_id)
        else:
            self._cut_off(act, node)

    def _cut_off(self, act: PlanEvent, node: LendingNode) -> None:
        """Disconnect or kill a node for a while. Each script may or may not notice the outage."""
        [number] = act.nodes
        world = self._world
        time = self._time
        node.is_reachable = False
        world.calm_s = max(world.calm_s, time.now_s() + act.duration_us / SECOND_US + 1)
        if act.kind == DIES:
            node.die()
            time.at(act.duration_us, None, self._start_node, number, node.pool.slots)
        else:
            time.at(act.duration_us, None, setattr, node, "is_reachable", True)  # noqa: FBT003
        for script in self._scripts:
            if (noticed_us := world.draw.below(act.duration_us * 3 // 2)) < act.duration_us:
                time.at(noticed_us, script, self._notice, script, number)

    def _notice(self, script: SimulatedScript, number: int) -> None:
        for loop in () if self._world.nodes[number].is_reachable else script.loops:
            loop.lose(name_member(number))

    def _inject_script_fault(self, act: PlanEvent) -> None:
        script = self._scripts[act.nodes[0]]
        now_us = self._time.now_us
        judges = [loop.judge for loop in script.loops if not loop.judge.is_over]
        is_paused = script.paused_until_us > now_us
        if not judges or (is_paused and act.kind not in (KILLED, CANCELLED)):
            return
        self._announce(act)
        if act.kind == KILLED:
            script.up = False
            for judge in judges:
                judge.record_over()
        elif act.kind == ABANDONS:
            script.leave()
        elif act.kind == CANCELLED:
            # Cancel the loop on one node only, so that the script has to notify the others.
            node = self._world.draw.one_of([*self._world.nodes.values()])
            judge = self._world.draw.one_of(judges)
            # That node drops the loop's results, so suspend the checks for prompt delivery.
            judge.record_pause(RUN_S_MAX, is_connected=True)
            node.lender.end(judge.job_id)
        else:
            script.paused_until_us = now_us + act.duration_us
            if act.kind == SLEEPS:
                script.asleep_until_us = script.paused_until_us
            for judge in judges:
                judge.record_pause(act.duration_us / SECOND_US, is_connected=act.kind != SLEEPS)


def run_plan(plan: LoopPlan, *, readable: bool = False) -> Verdict:
    """Run the plan and return the verdict."""
    world = LoopWorld(plan, readable=readable)
    verdict = world.verdict
    clock = SimpleNamespace(monotonic=world.time.now_s)
    with ExitStack() as stack:
        for module in (lender, lent_loop):
            stack.enter_context(mock.patch.object(module, "time", clock))
        try:
            _LoopPlanRun(
                world, Path(stack.enter_context(tempfile.TemporaryDirectory()))
            ).carry_out()
        except Violation as violation:
            verdict.violation = str(violation)
    verdict.digest, verdict.events = world.trace.digest(), world.trace.events
    verdict.lines = world.trace.lines or []
    return verdict
