"""Measure which blocks are lost when nodes die, with fixed plans and random messages.

A settled ring of ten nodes without data folders stores blocks. Meanwhile, no disk or two disks of
the first block's replica group are full, so five or three nodes acknowledge it. Then nodes of that
group die, at the same instant or one after the other, with time for repair.
"""

from __future__ import annotations

from map_reduce.messages.identifiers import Address, distance, identifier_of
from map_reduce.testing.virtual_cluster.plan import PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US
from simulation.blocks.plan import BlockKind, BlockPlan
from simulation.blocks.run import draw_block, run_plan
from simulation.ring.plan import RingActKind
from simulation.verdict import Verdict

NODES = 10
REPLICAS = 5
BLOCKS = 12
REPAIR_S = 30
"""The death is noticed (5 s), neighbours settle (3 s), and 400 bytes a second are moved."""


def group_of(seed: int, number: int) -> list[int]:
    """The replica group of the block with this number, the owner first."""
    place = identifier_of(draw_block(seed, number, own=False)[0].name)
    nodes = range(NODES)
    return sorted(nodes, key=lambda n: distance(place, Address(f"n{n}", 1).identifier))[:REPLICAS]


def plan_deaths(
    seed: int, deaths: list[int], *, holders: int = 5, apart_s: int = 0, data_folders: bool = False
) -> BlockPlan:
    """A plan in which nodes of the first block's group die.

    Args:
        deaths: which of them, by their place in the group.
        holders: how many members acknowledge the first block: the first ones of the group.
        apart_s: from one death to the next.
        data_folders: nodes crash, and are restarted at the end.
    """
    group = group_of(seed, 0)
    acts: list[PlanEvent] = [PlanEvent(0, RingActKind.SETTLE, (NODES,))]
    full_us = 2 * SECOND_US
    acts += [PlanEvent(SECOND_US, BlockKind.FULL, (node,), full_us) for node in group[holders:]]
    acts.append(PlanEvent(SECOND_US + 1, BlockKind.PUT, (group[0], 0)))
    acts += [PlanEvent(4 * SECOND_US, BlockKind.PUT, (0, number)) for number in range(1, BLOCKS)]
    at_us = 5 * SECOND_US if holders == REPLICAS else SECOND_US + 900_000
    for place in deaths:
        if data_folders:
            acts.append(PlanEvent(at_us, RingActKind.CRASH, (group[place],)))
        else:
            acts.append(PlanEvent(at_us, BlockKind.LOSE, (group[place],)))
        at_us += apart_s * SECOND_US
    acts.sort(key=lambda act: act.at_us)
    persistent = frozenset(range(NODES)) if data_folders else frozenset[int]()
    return BlockPlan(seed, NODES, REPLICAS, persistent, True, tuple(acts), at_us + SECOND_US)


def blocks_lost(outcome: Verdict) -> int:
    """Number of lost acknowledged blocks. Raises AssertionError for any other fault."""
    assert outcome.violation is None, outcome.violation
    return outcome.work["blocks lost"]


def table(seeds: int) -> list[str]:
    """Lines of Markdown: lost first blocks by number of simultaneous deaths."""
    lines = [
        "| of the group die at the same instant | lost where 5 had it | lost where 3 had it |",
        "| --- | --- | --- |",
    ]
    for deaths in range(1, REPLICAS + 1):
        cells = []
        for holders in (5, 3):
            plans = [plan_deaths(s, list(range(deaths)), holders=holders) for s in range(seeds)]
            lost = [blocks_lost(run_plan(plan)) for plan in plans]
            cells.append(f"{sum(map(bool, lost))} of {seeds}")
        lines.append(f"| {deaths} | {cells[0]} | {cells[1]} |")
    return lines
