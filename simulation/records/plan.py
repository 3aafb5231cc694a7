"""Draw the outside events of a simulated record, as data, before the run."""

from __future__ import annotations

from dataclasses import dataclass

from map_reduce.testing.virtual_cluster.plan import EventPlan, PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream

SPAN_US = 3 * SECOND_US
"""Everything begins within this virtual time."""

OPERATIONS = ("read", "read", "write", "cas", "cas", "add", "add")
LEASE_OPERATIONS = ("take over", "take over", "commit", "commit", "commit", "read")
FAULTS = (
    *("crash",) * 3,  # the disk remains
    *("lose",) * 2,  # crash, and the disk is lost
    *("pause",) * 3,
    *("split",) * 2,
    *("deafen",) * 2,
    *("slow", "fill"),  # of disks; a full one ends the replica until the node restarts
    "storm",
)


@dataclass(frozen=True)
class RecordAct(PlanEvent):
    """One outside event. ``nodes``: the nodes concerned. For a change of members: the node that
    makes it, then the candidates in order; the first ``number`` become members. ``first``: nodes
    from a lookup on the ring, to be asked first."""

    number: int = 0
    first: tuple[int, ...] = ()


@dataclass(frozen=True)
class RecordPlan(EventPlan):
    """``members``: number of the first members. ``leases``: the record has masters. ``care``:
    number of members that the nodes maintain; 0: they do nothing. ``crash_chance``: probability
    that a process dies while it sends the requests of a second phase, so that only one is sent."""

    seed: int
    nodes: int
    members: int
    leases: bool
    care: int
    crash_chance: float
    acts: tuple[RecordAct, ...]


def draw_plan(seed: int) -> RecordPlan:
    """Draw a run, except what happens to each message.

    In three of four seeds the record is a register, in every fourth it has masters. Every fourth
    seed is in *turmoil*: almost only changes of few members, and few of them finish. In every
    fourth, the nodes maintain the record themselves. In every fourth, it is deleted in the end.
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
    """In bursts, so that proposers disturb each other."""
    acts: list[RecordAct] = []
    for _ in range(draws.within(4, 9)):
        burst_us = draws.below(SPAN_US)
        for _ in range(draws.within(2, 8)):
            kind = draws.one_of(LEASE_OPERATIONS if leases else OPERATIONS)
            at_us = burst_us + draws.heavy_tailed(0, 100_000)
            node = draws.below(nodes)
            number = len(acts) + 1
            acts.append(
                RecordAct(at_us, kind, (node,), 0, number, _draw_lookup(draws, nodes, lookups))
            )
    return acts


def _draw_lookup(draws: RandomStream, nodes: int, lookups: float) -> tuple[int, ...]:
    """Usually proposers know the members; sometimes they only have a lookup, possibly wrong."""
    if not draws.chance(lookups):
        return ()
    return tuple(node for node in range(nodes) if draws.chance(0.4))


def _draw_changes(
    draws: RandomStream, nodes: int, changes: int, sizes: tuple[int, ...], lookups: float
) -> list[RecordAct]:
    """Changes of members, some by two nodes at once."""
    acts: list[RecordAct] = []
    for _ in range(changes):
        at_us = draws.below(SPAN_US)
        for _ in range(draws.one_of((1, 1, 2))):
            order = list(range(nodes))
            for place in range(nodes - 1):
                other = place + draws.below(nodes - place)
                order[place], order[other] = order[other], order[place]
            size = draws.one_of(sizes)
            first = _draw_lookup(draws, nodes, lookups)
            acts.append(RecordAct(at_us, "change", (draws.below(nodes), *order), 0, size, first))
            at_us += draws.heavy_tailed(0, 50_000)
    return acts


def _draw_end(draws: RandomStream, nodes: int) -> list[RecordAct]:
    """The record is deleted, perhaps by two nodes at once, and then buried by some nodes."""
    at_us = SPAN_US // 2 + draws.below(SPAN_US // 3)
    acts = [RecordAct(at_us, "delete", (draws.below(nodes),))]
    for _ in range(draws.within(0, 2)):
        at_us += draws.heavy_tailed(0, 50_000)
        acts.append(RecordAct(at_us, "delete", (draws.below(nodes),)))
    for _ in range(draws.within(0, 12)):
        bury_us = at_us + draws.heavy_tailed(0, SPAN_US // 2)
        acts.append(RecordAct(bury_us, "bury", (draws.below(nodes),)))
    return acts


def _draw_faults(draws: RandomStream, nodes: int) -> list[RecordAct]:
    acts: list[RecordAct] = []
    if draws.chance(0.4):
        acts.append(RecordAct(0, "storm", (), SPAN_US))
    for _ in range(draws.within(0, 10)):
        at_us = draws.below(SPAN_US)
        kind = draws.one_of(FAULTS)
        lasting_us = draws.heavy_tailed(5_000, SPAN_US // 2)
        node = draws.below(nodes)
        if kind in ("crash", "lose"):
            heedless = int(draws.chance(0.1))  # even if a majority can be lost for ever
            acts += [
                RecordAct(at_us, kind, (node,), number=heedless),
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
