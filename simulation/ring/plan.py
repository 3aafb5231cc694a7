"""The settings of a ring simulation, and the generation of its workload and faults."""

from __future__ import annotations

from dataclasses import dataclass

from map_reduce.dht.ring.view import MEMBERS_MAX
from map_reduce.testing.virtual_cluster.plan import EventPlan, PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream

SEED_ADDRESSES = 3
"""Number of random seed addresses that are drawn for a joining node."""


class RingActKind:
    """Kinds of plan events for a ring. The comments give the numbers in each event's ``nodes``."""

    # (node,): the node creates the ring.
    CREATE = "create"
    # (count,): the first ``count`` nodes start as an ideal ring.
    SETTLE = "settle"
    # (node, seed, …): the node starts and joins. After a crash, it is a new incarnation.
    JOIN = "join"
    # (node, key number): a client looks up the key, starting at the node.
    LOOKUP = "lookup"
    # (node,): the node crashes.
    CRASH = "crash"
    # (node,): the node leaves gracefully.
    LEAVE = "leave"
    # The remaining kinds apply to any world. See ``simulation/network.py``.
    PAUSE = "pause"
    DEAFEN = "deafen"
    SPLIT = "split"
    STORM = "storm"


@dataclass(frozen=True)
class RingPlan(EventPlan):
    """The events of a ring simulation in chronological order, and the time when they are over."""

    acts: tuple[PlanEvent, ...]
    quiet_from_us: int


@dataclass(frozen=True)
class RingRunSettings:
    """Settings of one ring simulation.

    Attributes:
        placed: the number of members that start as an ideal ring. The others join during the run.
        view_max: the maximum size of each membership view. In large rings, the views
            need a lot of memory.
        accurate: if true, the failure detectors are oracles, crashes respect the protocol's
            assumptions, and the invariants are checked after every step. Otherwise the production
            detector uses timeouts, any fault can occur, and the ring must become ideal again once
            the faults have stopped.
        drift_ppm_max: the maximum error of a node's clock rate, in parts per million.
    """

    seed: int
    members: int = 8
    placed: int = 0
    view_max: int = MEMBERS_MAX
    seconds: int = 60
    successors_max: int = 4
    accurate: bool = False
    faults: int = 12
    interval_us: int = 500_000
    timeout_us: int = 500_000
    dead_after_us: int = 5 * SECOND_US
    silence_us: int = 20 * SECOND_US
    drift_ppm_max: int = 20_000
    quiet_s_max: int = 600

    @classmethod
    def thousand_members(cls, seed: int) -> RingRunSettings:
        """Return the settings for a ring of 1,000 members, most of which start in the ring.

        For even seeds the views hold the whole ring, and for odd seeds lookups need fingers. Half
        of the seeds in each group use accurate detectors.
        """
        return cls(
            seed,
            members=1000,
            placed=980,
            view_max=64 if seed % 2 else MEMBERS_MAX,
            seconds=10,
            successors_max=8,
            accurate=seed // 2 % 2 == 0,
            faults=30,
        )

    def flags(self) -> str:
        """Return the command-line flags that reproduce these settings."""
        accurate = " --accurate" if self.accurate else ""
        placed = f" --placed {self.placed}" if self.placed else ""
        view = f" --view {self.view_max}" if self.view_max != MEMBERS_MAX else ""
        return (
            f"--seed {self.seed} --members {self.members}{placed}{view} --seconds {self.seconds} "
            f"--successors {self.successors_max} --faults {self.faults}{accurate}"
        )


WEIGHTED_FAULTS = (
    *[RingActKind.CRASH] * 4,
    *[RingActKind.LEAVE] * 2,
    *[RingActKind.PAUSE] * 3,
    *[RingActKind.DEAFEN] * 2,
    *[RingActKind.SPLIT] * 2,
    RingActKind.STORM,
)


def draw_plan(settings: RingRunSettings) -> RingPlan:
    """Generate the workload and faults. Half of the nodes that exit rejoin as new incarnations."""
    acts = sorted(_draw_workload(settings) + _draw_faults(settings), key=lambda act: act.at_us)
    ends_us = [act.at_us + act.duration_us for act in acts]
    return RingPlan(tuple(acts), max([settings.seconds * SECOND_US, *ends_us]))


def _draw_workload(settings: RingRunSettings) -> list[PlanEvent]:
    """Generate joins and lookups.

    Either node 0 creates the ring, or some nodes start as an ideal ring. The other nodes join one
    by one, or simultaneously.
    """
    draws = RandomStream(settings.seed, "workload")
    placed = settings.placed
    acts = [
        PlanEvent(0, RingActKind.SETTLE, (placed,))
        if placed
        else PlanEvent(0, RingActKind.CREATE, (0,))
    ]
    simultaneous = draws.chance(0.3)
    at_us = SECOND_US // 10
    for node in range(placed or 1, settings.members):
        started = [draws.below(node) for _ in range(SEED_ADDRESSES)]
        acts.append(PlanEvent(at_us, RingActKind.JOIN, (node, *dict.fromkeys([*started, 0]))))
        if not simultaneous:
            at_us += draws.within(0, 2 * SECOND_US)
    for number in range(settings.seconds):
        when_us = draws.below(settings.seconds * SECOND_US)
        acts.append(PlanEvent(when_us, RingActKind.LOOKUP, (draws.below(settings.members), number)))
    return acts


def _draw_faults(settings: RingRunSettings) -> list[PlanEvent]:
    draws = RandomStream(settings.seed, "faults")
    nodes = settings.members
    acts: list[PlanEvent] = []
    for _ in range(settings.faults):
        at_us = draws.within(SECOND_US, settings.seconds * SECOND_US)
        kind = draws.one_of(WEIGHTED_FAULTS)
        node = draws.below(nodes)
        duration_us = draws.heavy_tailed_int(SECOND_US // 5, 30 * SECOND_US)
        if kind in (RingActKind.CRASH, RingActKind.LEAVE):
            acts.append(PlanEvent(at_us, kind, (node,)))
            if draws.chance(0.5):
                back_us = at_us + draws.heavy_tailed_int(SECOND_US // 10, 40 * SECOND_US)
                seeds = [draws.below(nodes) for _ in range(SEED_ADDRESSES)]
                others = tuple(seed for seed in dict.fromkeys([*seeds, 0, 1]) if seed != node)
                acts.append(PlanEvent(back_us, RingActKind.JOIN, (node, *others)))
        elif kind == RingActKind.PAUSE:
            acts.append(PlanEvent(at_us, kind, (node,), duration_us))
        elif kind == RingActKind.DEAFEN:
            acts.append(PlanEvent(at_us, kind, (node, draws.below(nodes)), duration_us))
        elif kind == RingActKind.SPLIT:
            part = tuple(n for n in range(nodes) if draws.chance(0.5))
            acts.append(PlanEvent(at_us, kind, part, duration_us))
        else:
            acts.append(PlanEvent(at_us, kind, (), duration_us))
    return acts
