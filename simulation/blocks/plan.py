"""Generates the plan of a block simulation: all of its workload and faults, before it runs."""

from __future__ import annotations

from dataclasses import dataclass

from map_reduce.testing.virtual_cluster.plan import EventPlan, PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream
from simulation.ring.plan import SEED_ADDRESSES, RingActKind, RingRunSettings

FAULTS_S = 30
JOBS = 4
BLOCK_BYTES_MAX = 40
"""Maximum size of a simulated block. This is three chunks of the size set in ``world.py``."""

FIRST_UPLOAD = 100
"""Lowest block number that is used for uploads.

Uploads come in consecutive pairs, which have the same content but belong to different jobs.
"""


class BlockKind:
    """Kinds of plan events for blocks and disks. The comments give each event's ``nodes``."""

    # (node, block number): a client of the node stores the block.
    PUT = "put"
    # Like PUT, but the client is a script that sends each part only once.
    UPLOAD = "upload"
    # (node, block number): the node itself stores the block, as a task's result.
    RESULT = "result"
    # (node, block number): a client of the node reads the block.
    READ = "read"
    # Like READ, but the node itself reads the block.
    OWN_READ = "own read"
    # (node, job, whether to delete all blocks): a client of the node finishes the job.
    END = "end"
    # (node,): the node crashes and loses its disk.
    LOSE = "lose"
    # (count,): after this many chunks have been relayed, the next node to relay one crashes.
    RELAY_DIES = "relay dies"
    # (node,): all nodes crash. After the duration, the given node creates a new ring.
    BLACKOUT = "blackout"
    # (node,): for the duration, disk operations on the node can take seconds.
    SLOW = "slow"
    # (node,): the node's disk is full for the duration.
    FULL = "full"
    # (node, random number): a bit flips silently in one of the node's blocks.
    ROT = "rot"
    # (node, random number): one of the node's block files is truncated.
    TEAR = "tear"


@dataclass(frozen=True)
class BlockPlan(EventPlan):
    """The configuration and events of one run of the block simulator.

    Attributes:
        nodes: the maximum number of nodes that are up at the same time.
        replicas: the number of copies of each block.
        persistent: the nodes that have a data folder. The others lose all data when they exit.
        heedless: whether faults can destroy more copies of a block than the guarantees cover.
        acts: the events, in chronological order.
        quiet_from_us: the time at which the last event is over.
    """

    seed: int
    nodes: int
    replicas: int
    persistent: frozenset[int]
    heedless: bool
    acts: tuple[PlanEvent, ...]
    quiet_from_us: int

    def settings(self) -> RingRunSettings:
        """Return the settings of the underlying ring."""
        return RingRunSettings(
            seed=self.seed, members=self.nodes, successors_max=8, interval_us=SECOND_US
        )


WEIGHTED_FAULTS: tuple[str, ...] = (
    *[RingActKind.CRASH] * 4,
    *[BlockKind.LOSE] * 3,
    *[RingActKind.LEAVE] * 3,
    *[RingActKind.PAUSE] * 3,
    *[RingActKind.DEAFEN] * 2,
    *[RingActKind.SPLIT] * 2,
    *[BlockKind.SLOW] * 2,
    *[BlockKind.FULL] * 2,
    *[BlockKind.ROT] * 2,
    BlockKind.TEAR,
    RingActKind.STORM,
)


def draw_plan(seed: int, *, uploads: bool = False) -> BlockPlan:
    """Generate a run's plan from a seed. Message delays and losses are drawn during the run."""
    draws = RandomStream(seed, "shape")
    nodes = draws.within(2, 8)
    replicas = draws.one_of((5, 5, 3))
    persistent_chance = draws.one_of((0.0, 0.5, 1.0))
    persistent = frozenset(node for node in range(nodes) if draws.chance(persistent_chance))
    heedless = draws.chance(0.2)
    faults = draws.within(2, 14)
    acts = _draw_joins(RandomStream(seed, "joins"), nodes)
    acts += _draw_work(RandomStream(seed, "workload"), nodes)
    if uploads:
        acts += _draw_uploads(RandomStream(seed, "uploads"), nodes)
    acts += _draw_faults(RandomStream(seed, "faults"), nodes, faults)
    if len(persistent) == nodes and draws.chance(0.5):
        at_us = draws.within(10 * SECOND_US, FAULTS_S * SECOND_US)
        outage_us = draws.within(SECOND_US // 10, 5 * SECOND_US)
        acts.append(PlanEvent(at_us, BlockKind.BLACKOUT, (draws.below(nodes),), outage_us))
    acts.sort(key=lambda act: act.at_us)
    quiet_us = max([FAULTS_S * SECOND_US, *(act.at_us + act.duration_us for act in acts)])
    return BlockPlan(seed, nodes, replicas, persistent, heedless, tuple(acts), quiet_us)


def _draw_joins(draws: RandomStream, nodes: int) -> list[PlanEvent]:
    """Generate the events that build the ring, which node 0 creates.

    Most other nodes join early, either one by one or simultaneously. Some join late.
    """
    acts: list[PlanEvent] = [PlanEvent(0, RingActKind.CREATE, (0,))]
    rush = draws.chance(0.5)
    at_us = SECOND_US // 10
    for node in range(1, nodes):
        late_us = draws.below(FAULTS_S * SECOND_US) if draws.chance(0.25) else 0
        acts.append(PlanEvent(at_us + late_us, RingActKind.JOIN, (node, *_seeds(draws, node, 0))))
        if not rush:
            at_us += draws.within(0, 2 * SECOND_US)
    return acts


def _draw_work(draws: RandomStream, nodes: int) -> list[PlanEvent]:
    """Generate writes, reads and job endings. Blocks are numbered in order, and written once."""
    acts: list[PlanEvent] = []
    blocks = draws.within(4, 24)
    for number in range(blocks):
        at_us = draws.within(SECOND_US, FAULTS_S * SECOND_US * 3 // 4)
        kind = draws.one_of((BlockKind.PUT, BlockKind.PUT, BlockKind.RESULT))
        acts.append(PlanEvent(at_us, kind, (draws.below(nodes), number)))
        for _ in range(draws.below(3)):
            reader = draws.one_of((BlockKind.READ, BlockKind.OWN_READ))
            read_us = at_us + draws.below(FAULTS_S * SECOND_US - at_us)
            acts.append(PlanEvent(read_us, reader, (draws.below(nodes), number)))
    for _ in range(draws.below(4)):
        at_us = draws.within(5 * SECOND_US, FAULTS_S * SECOND_US)
        arguments = (draws.below(nodes), draws.below(JOBS), draws.below(2))
        acts.append(PlanEvent(at_us, BlockKind.END, arguments))
    return acts


def _draw_uploads(draws: RandomStream, nodes: int) -> list[PlanEvent]:
    """Generate uploads in which two jobs store the same content.

    Sometimes the first job finishes, or the node that relays the data dies.
    """
    acts: list[PlanEvent] = []
    for number in range(FIRST_UPLOAD, FIRST_UPLOAD + 2 * draws.below(4), 2):
        at_us = draws.within(5 * SECOND_US, FAULTS_S * SECOND_US * 2 // 3)
        again_us, end_us = (at_us + draws.below(5 * SECOND_US) for _ in range(2))
        node = draws.below(nodes)
        acts.append(PlanEvent(at_us, BlockKind.UPLOAD, (node, number)))
        acts.append(PlanEvent(again_us, BlockKind.UPLOAD, (node, number + 1)))
        if draws.chance(0.3):
            acts.append(PlanEvent(at_us, BlockKind.RELAY_DIES, (draws.below(5),)))
        if draws.chance(0.3):
            acts.append(PlanEvent(end_us, BlockKind.END, (node, number % JOBS, 0)))
    return acts


def _draw_faults(draws: RandomStream, nodes: int, faults: int) -> list[PlanEvent]:
    """Generate faults. Most nodes that crash or leave rejoin later, as new incarnations."""
    acts: list[PlanEvent] = []
    for _ in range(faults):
        at_us = draws.within(3 * SECOND_US, FAULTS_S * SECOND_US)
        kind = draws.one_of(WEIGHTED_FAULTS)
        node = draws.below(nodes)
        duration_us = draws.heavy_tailed_int(SECOND_US // 5, 20 * SECOND_US)
        if kind in (RingActKind.CRASH, RingActKind.LEAVE, BlockKind.LOSE):
            acts.append(PlanEvent(at_us, kind, (node,), 0))
            if draws.chance(0.7):
                back_us = at_us + draws.heavy_tailed_int(SECOND_US // 10, 30 * SECOND_US)
                seeds = _seeds(draws, nodes, 0, 1)
                others = tuple(seed for seed in seeds if seed != node)
                acts.append(PlanEvent(back_us, RingActKind.JOIN, (node, *others)))
        elif kind == RingActKind.DEAFEN:
            acts.append(
                PlanEvent(
                    at_us, kind, (node, (node + 1 + draws.below(nodes - 1)) % nodes), duration_us
                )
            )
        elif kind == RingActKind.SPLIT:
            part = tuple(n for n in range(nodes) if draws.chance(0.5))
            acts.append(PlanEvent(at_us, kind, part, duration_us))
        elif kind == RingActKind.STORM:
            acts.append(PlanEvent(at_us, kind, (), duration_us))
        elif kind in (BlockKind.ROT, BlockKind.TEAR):
            acts.append(PlanEvent(at_us, kind, (node, draws.below(1000)), 0))
        else:
            acts.append(PlanEvent(at_us, kind, (node,), duration_us))
    return acts


def _seeds(draws: RandomStream, nodes: int, *always: int) -> tuple[int, ...]:
    drawn = [draws.below(nodes) for _ in range(SEED_ADDRESSES)]
    return tuple(dict.fromkeys([*drawn, *always]))
