"""Draws the faults of a simulated run from a seed.

A plan is a list of faults and other events from outside. So a plan that fails can be made smaller
by leaving some out, and a command line can name the remaining ones by their numbers.

The faults of a job's run are drawn from its seed. With a seed divisible by 3, only masters die:
then only work that was lost with them can run again. Other seeds also have pauses, partitions, lost
and doubled messages, and nodes that die and return as new ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream

P = TypeVar("P", bound="EventPlan")

RUNS_MAX = 400

CENTISECOND_US = SECOND_US // 100

FAULTS_END_S = 9
"""After this many seconds all faults are over, except those that follow a stage."""

STAGE_CHANGE_US = 150_000
"""About how long it takes to write the end of a stage, and to start the tasks of the next one."""


@dataclass(frozen=True)
class PlanEvent:
    """One event. ``nodes`` are numbers of nodes; the kind says what each is for."""

    at_us: int
    kind: str
    nodes: tuple[int, ...] = ()
    duration_us: int = 0

    def __str__(self) -> str:
        nodes = " ".join(map(str, self.nodes))
        return f"{self.at_us / SECOND_US:8.3f} s: {self.kind} {nodes}{self.lasting}"

    @property
    def lasting(self) -> str:
        return f" for {self.duration_us / SECOND_US:g} s" if self.duration_us else ""


class EventPlan:
    """Base of plans: dataclasses with ``acts`` in the order of time."""

    acts: tuple[Any, ...]

    def keeping(self: P, numbers: Iterable[int]) -> P:
        """Return the plan with only the acts at these positions."""
        acts = tuple(self.acts[i] for i in sorted(set(numbers)))
        return replace(self, acts=acts)  # type: ignore[type-var]


def shrink(acts: int, fails: Callable[[list[int]], bool]) -> list[int]:
    """Find a smallest plan that still fails, by leaving out acts (Zeller's ddmin).

    Without some of its faults, a plan draws other delays for the network, so it can fail in another
    way than the first. Any failure counts.

    Args:
        fails: returns whether the plan with only these faults fails; with all of them it does.

    Returns:
        Numbers of faults, none of which can be left out alone, unless the runs are used up.
    """
    kept = list(range(acts))
    parts = 2
    runs = 0
    while len(kept) >= 2 and runs < RUNS_MAX:
        size = -(-len(kept) // parts)
        for start in range(0, len(kept), size):
            runs += 1
            fewer = kept[:start] + kept[start + size :]
            if fewer and fails(fewer):
                kept = fewer
                parts = max(2, parts - 1)
                break
        else:
            if size == 1:
                break
            parts = min(len(kept), parts * 2)
    return kept


@dataclass(frozen=True)
class JobFault(PlanEvent):
    """A fault: crash, vanish (its machine crashes too), pause, cut (off another node), cancel, or
    restart (a crash, after which the node returns with its disk).

    With "cancel" the node is asked to cancel the job. Node -1 is the master. With a ``stage``, the
    time counts from the moment when a master first begins to write the end of that stage.
    """

    stage: int = 0

    def __str__(self) -> str:
        who, *others = ("the master" if node < 0 else f"node {node}" for node in self.nodes)
        off = "".join(f" off {other}" for other in others)
        after = f" after stage {self.stage}" if self.stage else ""
        return f"{self.at_us / SECOND_US:6.2f} s{after}: {self.kind} {who}{off}{self.lasting}"


@dataclass(frozen=True)
class JobPlan(EventPlan):
    """The plan of a run; other random choices are drawn during the run."""

    seed: int
    calm: bool  # only masters die, and nothing else happens
    nodes: int
    slots: int
    splits: int
    submitted: bool  # whether the job is submitted to its owner; else a holder begins it
    loss: float
    doubling: float
    acts: tuple[JobFault, ...]
    mixed: bool = False  # the first outputs of some maps are useless to reduce
    heavy: bool = False  # map attempts give back records that they have not begun
    step_s_max: float = 0.0  # the longest time that any step of a node waits for a processor
    allowance_s: float = 0.0  # that nodes add to their timeouts, because they notice this


def draw_plan(seed: int, *, cancels: bool = False) -> JobPlan:
    """Return the plan of a seed. With ``cancels``, some plans cancel the job."""
    draws = RandomStream(seed, "job plan")
    calm = seed % 3 == 0
    nodes = draws.one_of((3, 5, 5, 5, 6))
    splits = draws.one_of((1, 2, 4, 7, 12, 20))
    deaths = (min(nodes, 5) - 1) // 2  # of members of records, which are not replaced here
    acts: list[JobFault] = []
    machines = RandomStream(seed, "job machines")
    for number in range(draws.within(0, deaths)):
        at_us = (
            3 * SECOND_US * number + draws.within(0, 250) * CENTISECOND_US
        )  # mostly while it runs
        node = -1 if calm or draws.chance(0.6) else draws.below(nodes)
        acts.append(JobFault(at_us, machines.one_of(("crash", "vanish")), (node,)))
    if not calm:
        for _ in range(draws.within(0, 5)):
            at_us = draws.within(0, FAULTS_END_S * 100) * CENTISECOND_US
            node = -1 if draws.chance(0.5) else draws.below(nodes)
            if draws.chance(0.5):
                acts.append(
                    JobFault(at_us, "pause", (node,), draws.within(2, 60) * 10 * CENTISECOND_US)
                )
            else:
                duration_us = draws.within(2, 60) * 10 * CENTISECOND_US
                acts.append(JobFault(at_us, "cut", (node, draws.below(nodes)), duration_us))
    cancelling = RandomStream(seed, "job cancelling")
    if cancels and cancelling.chance(0.2):
        at_us = cancelling.within(50, 400) * CENTISECOND_US
        acts.append(JobFault(at_us, "cancel", (cancelling.below(nodes),)))
    rough = not calm and draws.chance(0.6)
    return JobPlan(
        seed,
        calm,
        nodes,
        draws.within(1, 3),
        splits,
        draws.chance(0.9),
        0.05 if rough else 0.0,
        0.05 if rough else 0.0,
        tuple(sorted(acts, key=lambda act: act.at_us)),
        draws.chance(0.25),
        draws.chance(0.5),
    )


def with_restarts(plan: JobPlan) -> JobPlan:
    """Return the plan with restarts in place of its deaths: of one node, or of all at once."""
    draws = RandomStream(plan.seed, "job restarts")
    acts = [act for act in plan.acts if act.kind not in ("crash", "vanish")]
    for _ in range(draws.within(1, 2)):
        at_us = draws.within(20, 500) * CENTISECOND_US
        for node in range(plan.nodes) if draws.chance(0.5) else [draws.below(plan.nodes)]:
            acts.append(JobFault(at_us, "restart", (node,), draws.within(10, 300) * CENTISECOND_US))
    return replace(plan, calm=False, acts=tuple(sorted(acts, key=lambda act: act.at_us)))


def with_overload(plan: JobPlan) -> JobPlan:
    """Return the plan on nodes whose every step is slow, for ever. Of its faults, only the deaths
    remain. Nodes notice only a part of the delays, as real ones do."""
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
    """Return the plan with its faults in any stage of a pipeline; half of those after the first
    stage are at about the moment when one stage follows another."""
    draws = RandomStream(plan.seed, "job stages")
    acts = []
    for act in plan.acts:
        if stage := draws.below(stages):
            at_us = draws.within(0, STAGE_CHANGE_US if draws.chance(0.5) else 2 * SECOND_US)
            act = replace(act, at_us=at_us, stage=stage)
        acts.append(act)
    return replace(plan, acts=tuple(sorted(acts, key=lambda act: (act.stage, act.at_us))))
