"""Measures how often blocks are lost when nodes die, using fixed plans and a random network.

A stable ring of ten nodes without data folders stores blocks. While the first block is written,
either zero or two disks in its replica group are full, so five or three nodes acknowledge it. Then
nodes of that group die, either simultaneously or one by one with time for repair in between.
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
"""Time allowed for repair after a node dies.

Detecting the death takes 5 s, the neighbours settle for 3 s, and repair then copies 400 bytes per
second.
"""


def group_of(seed: int, number: int) -> list[int]:
    """Return the node numbers of a block's replica group, starting with the owner."""
    key = identifier_of(draw_block(seed, number, own=False)[0].name)
    nodes = range(NODES)
    return sorted(nodes, key=lambda n: distance(key, Address(f"n{n}", 1).identifier))[:REPLICAS]


def plan_deaths(
    seed: int, deaths: list[int], *, holders: int = 5, apart_s: int = 0, data_folders: bool = False
) -> BlockPlan:
    """Return a plan in which nodes of the first block's replica group die.

    Args:
        deaths: the nodes that die, as indexes into the group.
        holders: the number of members that acknowledge the first block, counted from the start of
            the group.
        apart_s: the time between consecutive deaths.
        data_folders: whether the nodes keep their disks when they crash. They are then restarted at
            the end of the run.
    """
    group = group_of(seed, 0)
    acts: list[PlanEvent] = [PlanEvent(0, RingActKind.SETTLE, (NODES,))]
    full_us = 2 * SECOND_US
    acts += [PlanEvent(SECOND_US, BlockKind.FULL, (node,), full_us) for node in group[holders:]]
    acts.append(PlanEvent(SECOND_US + 1, BlockKind.PUT, (group[0], 0)))
    acts += [PlanEvent(4 * SECOND_US, BlockKind.PUT, (0, number)) for number in range(1, BLOCKS)]
    at_us = 5 * SECOND_US if holders == REPLICAS else SECOND_US + 900_000
    for index in deaths:
        if data_folders:
            acts.append(PlanEvent(at_us, RingActKind.CRASH, (group[index],)))
        else:
            acts.append(PlanEvent(at_us, BlockKind.LOSE, (group[index],)))
        at_us += apart_s * SECOND_US
    acts.sort(key=lambda act: act.at_us)
    persistent = frozenset(range(NODES)) if data_folders else frozenset[int]()
    return BlockPlan(
        seed,
        NODES,
        REPLICAS,
        persistent,
        heedless=True,
        acts=tuple(acts),
        quiet_from_us=at_us + SECOND_US,
    )


def blocks_lost(outcome: Verdict) -> int:
    """Return the number of lost acknowledged blocks. Asserts that no invariant was violated."""
    assert outcome.violation is None, outcome.violation
    return outcome.work["blocks lost"]


def table(seeds: int) -> list[str]:
    """Return the lines of a Markdown table: runs that lose a block, by simultaneous deaths."""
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
