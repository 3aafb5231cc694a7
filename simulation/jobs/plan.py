"""Extends job plans with faults that the public simulator for users' jobs does not inject."""

from __future__ import annotations

from dataclasses import replace

from map_reduce.testing.virtual_cluster.plan import CENTISECOND_US, JobFault, JobPlan
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream

STAGE_CHANGE_US = 150_000
"""Approximate time to commit a finished stage and start the next stage's tasks."""


def with_cancels(plan: JobPlan) -> JobPlan:
    """Return the plan, with a request to cancel the job added for about one seed in five."""
    draws = RandomStream(plan.seed, "job cancelling")
    if not draws.chance(0.2):
        return plan
    cancel = JobFault(draws.within(50, 400) * CENTISECOND_US, "cancel", (draws.below(plan.nodes),))
    return replace(plan, acts=tuple(sorted([*plan.acts, cancel], key=lambda act: act.at_us)))


def with_restarts(plan: JobPlan) -> JobPlan:
    """Return the plan with its deaths replaced by restarts, of either one node or all nodes."""
    draws = RandomStream(plan.seed, "job restarts")
    acts = [act for act in plan.acts if act.kind not in ("crash", "vanish")]
    for _ in range(draws.within(1, 2)):
        at_us = draws.within(20, 500) * CENTISECOND_US
        for node in range(plan.nodes) if draws.chance(0.5) else [draws.below(plan.nodes)]:
            acts.append(JobFault(at_us, "restart", (node,), draws.within(10, 300) * CENTISECOND_US))
    return replace(plan, calm=False, acts=tuple(sorted(acts, key=lambda act: act.at_us)))


def with_overload(plan: JobPlan) -> JobPlan:
    """Return the plan with permanently overloaded nodes, on which every step is slow.

    Node deaths are the only faults that remain. Like real nodes, the simulated ones notice only
    part of their delays.
    """
    draws = RandomStream(plan.seed, "job overload")
    step_s_max = draws.one_of((2.0, 4.0, 8.0))
    deaths = (act for act in plan.acts if act.kind in ("crash", "vanish"))
    return replace(
        plan,
        calm=False,
        loss=0.0,
        acts=tuple(replace(act, at_us=int(act.at_us * step_s_max)) for act in deaths),
        step_s_max=step_s_max,
        allowance_s=step_s_max * draws.one_of((0.25, 0.5)),
    )


def spread_over_stages(plan: JobPlan, stages: int) -> JobPlan:
    """Return the plan with its faults distributed over the stages of a pipeline.

    After the first stage, half of the faults occur close to the transition between two stages.
    """
    draws = RandomStream(plan.seed, "job stages")
    acts = []
    for act in plan.acts:
        if stage := draws.below(stages):
            at_us = draws.within(0, STAGE_CHANGE_US if draws.chance(0.5) else 2 * SECOND_US)
            act = replace(act, at_us=at_us, stage=stage)
        acts.append(act)
    return replace(plan, acts=tuple(sorted(acts, key=lambda act: (act.stage, act.at_us))))
