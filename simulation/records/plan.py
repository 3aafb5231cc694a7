"""Generates the plan of a record simulation: all of its workload and faults, before it runs."""

from __future__ import annotations

from dataclasses import dataclass

from map_reduce.testing.virtual_cluster.plan import EventPlan, PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream

SPAN_US = 3 * SECOND_US
"""Length of the period of virtual time over which a plan's events are spread."""

OPERATIONS = ("read", "read", "write", "cas", "cas", "add", "add")
LEASE_OPERATIONS = ("take over", "take over", "commit", "commit", "commit", "read")
FAULTS = (
    # A crash preserves the node's disk, whereas "lose" is a crash that also destroys it.
    *("crash",) * 3,
    *("lose",) * 2,
    *("pause",) * 3,
    *("split",) * 2,
    *("deafen",) * 2,
    # These are disk faults. A full disk disables the replica until the node restarts.
    *("slow", "fill"),
    "storm",
)


@dataclass(frozen=True)
class RecordAct(PlanEvent):
    """One operation or fault in the plan of a record simulation.

    Attributes:
        nodes: the affected nodes. For a reconfiguration, the node that performs it, followed by the
            candidates in order.
        number: for a reconfiguration, how many of the candidates become members.
        first: the nodes to query first, as if a ring lookup had returned them.
    """

    number: int = 0
    first: tuple[int, ...] = ()


@dataclass(frozen=True)
class RecordPlan(EventPlan):
    """The configuration and events of one run of the record simulator.

    Attributes:
        members: the number of initial members.
        leases: whether the record holds a master's lease instead of a plain register.
        care: the number of members that repair maintains, or 0 to disable repair.
        crash_chance: the probability that a process dies while sending its phase 2 requests, so
            that only one of them is sent.
    """

    seed: int
    nodes: int
    members: int
    leases: bool
    care: int
    crash_chance: float
    acts: tuple[RecordAct, ...]


def draw_plan(seed: int) -> RecordPlan:
    """Generate a run's plan from a seed. Message delays and losses are drawn during the run.

    The record is a lease for every fourth seed, and a register otherwise. Each of the following
    also applies to a quarter of the seeds:

    - *Turmoil*: the run consists mostly of reconfigurations of few members, and few of them
      complete.
    - The nodes repair the record themselves.
    - The record is eventually deleted.
    """
    draws = RandomStream(seed, "shape")
    leases = seed % 4 == 3
    turmoil = seed % 4 == 1
    nodes = draws.within(2, 5) if turmoil else draws.within(3, 7)
    sizes = (1, 1, 2) if turmoil else (1, 2, 3, 3, 3, 5)
    crash_chance = draws.one_of((0.1, 0.3) if turmoil else (0.0, 0.0, 0.05, 0.2))
    lookups = 0.6 if turmoil else 0.3
    acts = _draw_operations(RandomStream(seed, "workload"), nodes, leases, lookups)
    changes = draws.within(15, 30) if turmoil else draws.within(0, draws.one_of((4, 14)))
    acts += _draw_changes(RandomStream(seed, "changes"), nodes, changes, sizes, lookups)
    acts += _draw_faults(RandomStream(seed, "faults"), nodes)
    care = RandomStream(seed, "care").one_of((2, 3, 3, 5)) if seed % 4 == 2 else 0
    if seed % 8 in (4, 6):
        acts += _draw_end(RandomStream(seed, "end"), nodes)
    acts.sort(key=lambda act: act.at_us)
    members = min(nodes, draws.one_of(sizes))
    return RecordPlan(seed, nodes, members, leases, care, crash_chance, tuple(acts))


def _draw_operations(
    draws: RandomStream, nodes: int, leases: bool, lookups: float
) -> list[RecordAct]:
    """Generate client operations. They come in bursts, so that proposers contend."""
    acts: list[RecordAct] = []
    for _ in range(draws.within(4, 9)):
        burst_us = draws.below(SPAN_US)
        for _ in range(draws.within(2, 8)):
            kind = draws.one_of(LEASE_OPERATIONS if leases else OPERATIONS)
            at_us = burst_us + draws.heavy_tailed_int(0, 100_000)
            node = draws.below(nodes)
            number = len(acts) + 1
            acts.append(
                RecordAct(at_us, kind, (node,), 0, number, _draw_lookup(draws, nodes, lookups))
            )
    return acts


def _draw_lookup(draws: RandomStream, nodes: int, lookups: float) -> tuple[int, ...]:
    """Generate the possibly wrong result of a ring lookup, with probability ``lookups``.

    Otherwise return an empty tuple, and the proposer uses the members that it knows.
    """
    if not draws.chance(lookups):
        return ()
    return tuple(node for node in range(nodes) if draws.chance(0.4))


def _draw_changes(
    draws: RandomStream, nodes: int, changes: int, sizes: tuple[int, ...], lookups: float
) -> list[RecordAct]:
    """Generate reconfigurations, some of which two nodes attempt concurrently."""
    acts: list[RecordAct] = []
    for _ in range(changes):
        at_us = draws.below(SPAN_US)
        for _ in range(draws.one_of((1, 1, 2))):
            order = list(range(nodes))
            for index in range(nodes - 1):
                other = index + draws.below(nodes - index)
                order[index], order[other] = order[other], order[index]
            size = draws.one_of(sizes)
            first = _draw_lookup(draws, nodes, lookups)
            acts.append(RecordAct(at_us, "change", (draws.below(nodes), *order), 0, size, first))
            at_us += draws.heavy_tailed_int(0, 50_000)
    return acts


def _draw_end(draws: RandomStream, nodes: int) -> list[RecordAct]:
    """Generate one or more concurrent deletions, followed by burials on some nodes."""
    at_us = SPAN_US // 2 + draws.below(SPAN_US // 3)
    acts = [RecordAct(at_us, "delete", (draws.below(nodes),))]
    for _ in range(draws.within(0, 2)):
        at_us += draws.heavy_tailed_int(0, 50_000)
        acts.append(RecordAct(at_us, "delete", (draws.below(nodes),)))
    for _ in range(draws.within(0, 12)):
        bury_us = at_us + draws.heavy_tailed_int(0, SPAN_US // 2)
        acts.append(RecordAct(bury_us, "bury", (draws.below(nodes),)))
    return acts


def _draw_faults(draws: RandomStream, nodes: int) -> list[RecordAct]:
    acts: list[RecordAct] = []
    if draws.chance(0.4):
        acts.append(RecordAct(0, "storm", (), SPAN_US))
    for _ in range(draws.within(0, 10)):
        at_us = draws.below(SPAN_US)
        kind = draws.one_of(FAULTS)
        lasting_us = draws.heavy_tailed_int(5_000, SPAN_US // 2)
        node = draws.below(nodes)
        if kind in ("crash", "lose"):
            # A forced loss destroys the disk even if that could cost the record its majority.
            is_forced = int(draws.chance(0.1))
            acts += [
                RecordAct(at_us, kind, (node,), number=is_forced),
                RecordAct(at_us + lasting_us, "start", (node,)),
            ]
        elif kind == "fill":
            acts += [
                RecordAct(at_us, kind, (node,)),
                RecordAct(at_us + lasting_us, "crash", (node,)),
            ]
            acts.append(RecordAct(at_us + lasting_us, "start", (node,)))
        elif kind in ("pause", "slow"):
            acts.append(RecordAct(at_us, kind, (node,), lasting_us))
        elif kind == "deafen":
            acts.append(RecordAct(at_us, kind, (node, draws.below(nodes)), lasting_us))
        elif kind == "split":
            part = tuple(n for n in range(nodes) if draws.chance(0.5))
            acts.append(RecordAct(at_us, kind, part, lasting_us))
        else:
            acts.append(RecordAct(at_us, kind, (), lasting_us))
    return acts
