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
    Only ``simulation/jobs/`` has cancellations, restarts and stages.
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


def draw_plan(seed: int) -> JobPlan:
    """Return the plan of a seed."""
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
