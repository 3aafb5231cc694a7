"""Draw the outside events of a simulated ring, and define its settings."""

from __future__ import annotations

from dataclasses import dataclass

from map_reduce.dht.ring.view import MEMBERS_MAX
from map_reduce.testing.virtual_cluster.plan import EventPlan, PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream

SEED_ADDRESSES = 3
"""Addresses that a joining node knows."""


class RingActKind:
    """Kinds of acts. Nodes are numbers; the comments say what the ``nodes`` of an act mean."""

    CREATE = "create"  # (node,) begins the ring
    SETTLE = "settle"  # (count,): this many nodes, from 0 on, are an ideal ring already
    JOIN = "join"  # (node, seed, …) starts and joins; after a crash, as a new incarnation
    LOOKUP = "lookup"  # (first asked, number of the key)
    CRASH = "crash"  # (node,)
    LEAVE = "leave"  # (node,) leaves in order
    # and those of any world (``simulation/network.py``):
    PAUSE = "pause"
    DEAFEN = "deafen"
    SPLIT = "split"
    STORM = "storm"


@dataclass(frozen=True)
class RingPlan(EventPlan):
    """Acts in the order of time, and the time after which no more outside events happen."""

    acts: tuple[PlanEvent, ...]
    quiet_from_us: int


@dataclass(frozen=True)
class RingRunSettings:
    """One simulated ring.

    ``accurate``: the failure detectors are oracles, crashes leave what the protocol needs, and the
    invariants are checked after every step. Otherwise, the production detector judges by timeouts,
    all faults can happen, and the ring must be ideal again after quiet.

    ``placed``: this many members are an ideal ring when the run begins; the others join.
    ``view_max``: members in each membership view; large rings need much memory for them.
    ``drift_ppm_max``: the largest error of a node's clock rate.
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
        """A large ring, most of which exists when the run begins. Of four seeds, two have views
        that hold the whole ring, and two need fingers; one of each two has exact detectors."""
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
        """The flags for the command line."""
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
    """The workload and faults of a seed. Half of the nodes that end return, as new incarnations."""
    acts = sorted(_draw_workload(settings) + _draw_faults(settings), key=lambda act: act.at_us)
    ends_us = [act.at_us + act.duration_us for act in acts]
    return RingPlan(tuple(acts), max([settings.seconds * SECOND_US, *ends_us]))


def _draw_workload(settings: RingRunSettings) -> list[PlanEvent]:
    """Node 0 begins, or some nodes exist already. The others join one by one, or all at once."""
    draws = RandomStream(settings.seed, "workload")
    placed = settings.placed
    acts = [
        PlanEvent(0, RingActKind.SETTLE, (placed,))
        if placed
        else PlanEvent(0, RingActKind.CREATE, (0,))
    ]
    rush = draws.chance(0.3)  # all at once
    at_us = SECOND_US // 10
    for node in range(placed or 1, settings.members):
        started = [draws.below(node) for _ in range(SEED_ADDRESSES)]
        acts.append(PlanEvent(at_us, RingActKind.JOIN, (node, *dict.fromkeys([*started, 0]))))
        if not rush:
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
        duration_us = draws.heavy_tailed(SECOND_US // 5, 30 * SECOND_US)
        if kind in (RingActKind.CRASH, RingActKind.LEAVE):
            acts.append(PlanEvent(at_us, kind, (node,)))
            if draws.chance(0.5):
                back_us = at_us + draws.heavy_tailed(SECOND_US // 10, 40 * SECOND_US)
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
