"""Generates the fault plan of a simulated run from a random seed.

A plan is a list of faults and other external events. A failing plan can therefore be shrunk by
removing events, and a command line can select the remaining ones by index.

If the seed is divisible by 3, the only faults are master crashes, so only work that was lost with a
master may be repeated. Other seeds also have pauses, network partitions, lost and duplicated
messages, and crashes of other nodes.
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
"""Latest start time of a fault. It does not apply to faults scheduled relative to a stage."""


@dataclass(frozen=True)
class PlanEvent:
    """A scheduled event. ``nodes`` holds node numbers, whose roles depend on ``kind``."""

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
    """Base class of plans, which are dataclasses with their events in ``acts``, sorted by time."""

    acts: tuple[Any, ...]

    def keeping(self: P, numbers: Iterable[int]) -> P:
        """Return a copy of the plan that has only the events at the given indices."""
        acts = tuple(self.acts[i] for i in sorted(set(numbers)))
        return replace(self, acts=acts)  # type: ignore[type-var]


def shrink(acts: int, fails: Callable[[list[int]], bool]) -> list[int]:
    """Find a minimal failing subset of a plan's events, with Zeller's ddmin algorithm.

    Removing faults changes the random network delays, so a smaller plan can fail in a different way
    than the original. Any failure counts.

    Args:
        fails: returns whether the plan fails with only the given events. The full plan must fail.

    Returns:
        The indices of the remaining events. No single one can be removed, unless the search stopped
        at ``RUNS_MAX`` runs.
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
    """A fault in a simulated job.

    The kinds are:

    - crash: the node's process dies;
    - vanish: the node's machine dies too;
    - pause: the node freezes;
    - cut: the link between two nodes fails;
    - cancel: the node receives a request to cancel the job;
    - restart: the node crashes, and then returns with its disk.

    Node -1 stands for the current master. If ``stage`` is set, the time is relative to the moment
    when a master first starts to commit that stage's completion. Only ``simulation/jobs/`` uses
    cancellations, restarts and stages.
    """

    stage: int = 0

    def __str__(self) -> str:
        who, *others = ("the master" if node < 0 else f"node {node}" for node in self.nodes)
        off = "".join(f" off {other}" for other in others)
        after = f" after stage {self.stage}" if self.stage else ""
        return f"{self.at_us / SECOND_US:6.2f} s{after}: {self.kind} {who}{off}{self.lasting}"


@dataclass(frozen=True)
class JobPlan(EventPlan):
    """The cluster size and faults of a simulated job. Other random choices are made at run time."""

    seed: int
    # Whether master crashes are the only faults.
    calm: bool
    nodes: int
    slots: int
    splits: int
    # Whether the job is submitted to its owner. Otherwise, a watcher has to start the job.
    submitted: bool
    loss: float
    doubling: float
    acts: tuple[JobFault, ...]
    # Whether reduce tasks reject the first outputs of some map tasks.
    mixed: bool = False
    # Whether map attempts return unprocessed records to the scheduler.
    heavy: bool = False
    # The maximum time that a node's step waits for a CPU, which simulates overload.
    step_s_max: float = 0.0
    # The extra time that nodes add to their timeouts when they detect the overload.
    allowance_s: float = 0.0


def generate_plan(seed: int) -> JobPlan:
    """Generate the fault plan for a seed."""
    draws = RandomStream(seed, "job plan")
    calm = seed % 3 == 0
    nodes = draws.one_of((3, 5, 5, 5, 6))
    splits = draws.one_of((1, 2, 4, 7, 12, 20))
    # A majority of each record's members must survive, because they are not replaced here.
    deaths = (min(nodes, 5) - 1) // 2
    acts: list[JobFault] = []
    machines = RandomStream(seed, "job machines")
    for number in range(draws.within(0, deaths)):
        # Time the crashes so that most of them happen while the job is running.
        at_us = 3 * SECOND_US * number + draws.within(0, 250) * CENTISECOND_US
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
