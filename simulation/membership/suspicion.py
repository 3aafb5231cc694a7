"""Counts false deaths (live members declared dead) for our failure detector and for plain SWIM.

Both detectors face the same faults: process pauses (1 to 30 s, heavy-tailed), one-way links, and
network storms that drop a quarter of all messages. *Plain* SWIM is our code with the rule of
hashicorp/memberlist without Lifeguard (``config.go``: a suspicion timeout of 4 max(1, log10 N) s).
It declares a suspect dead if neither the observer nor the three peers that it queries have heard
from the suspect within that timeout, regardless of confirmations and of the observer's own health.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from map_reduce.dht.ring.failure_detector import FailureDetector
from map_reduce.dht.ring.member import RingMember
from map_reduce.messages.identifiers import Member
from map_reduce.testing.virtual_cluster.plan import PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream
from simulation.figures.static_ring import address_of
from simulation.figures.table import Table
from simulation.ring.judge import FalseDeath
from simulation.ring.plan import RingActKind, RingRunSettings
from simulation.ring.run import perform_act
from simulation.ring.world import RingWorld

WARM_UP_S = 5
EPISODE_US = 30 * SECOND_US
"""Verdicts about the same member count as one false death if they are less than this far apart."""


class PlainSwim(FailureDetector):
    """A failure detector with SWIM's original rule, without Lifeguard's refinements or ours."""

    def patience_s(self, suspect: Member) -> float:
        return 4.0 * max(1.0, math.log10(len(self._others()) + 1))

    def is_isolated(self) -> bool:
        return False


class PlainMember(RingMember):
    """A ring member that uses :class:`PlainSwim` as its failure detector."""

    def __init__(self, me: Member, *, now_s: Callable[[], float], **rest: Any) -> None:
        super().__init__(me, now_s=now_s, **rest)
        self.detector = PlainSwim(
            now_s,
            dead_after_s=1.0,
            failures_min=1,
            pause_s_max=math.inf,
            others=self.acquaintances.view,
        )


def suspicion(
    members: int, seconds: int, seed: int, *, pause_s: tuple[float, float] = (1.0, 30.0)
) -> Table:
    """Tabulate the false deaths of plain SWIM and of our detector, under identical faults."""
    table = Table(("detector", "verdicts", "false deaths", "of running members", "pauses", "links"))
    acts = draw_faults(members, seconds, seed, pause_s)
    pauses = sum(act.kind == RingActKind.PAUSE for act in acts)
    links = sum(act.kind == RingActKind.DEAFEN for act in acts)
    for name, kind in (("plain SWIM", PlainMember), ("ours", RingMember)):
        verdicts = false_deaths(members, seconds, seed, acts, kind)
        running = [verdict for verdict in verdicts if not verdict.stopped]
        table.add(name, len(verdicts), episodes(verdicts), episodes(running), pauses, links)
    return table


def draw_faults(
    members: int, seconds: int, seed: int, pause_s: tuple[float, float]
) -> tuple[PlanEvent, ...]:
    """Generate pauses, one-way links and network storms.

    There is one pause and one one-way link per 20 members every 10 s, and one storm per minute.
    """
    draws = RandomStream(seed, "suspicion")
    acts: list[PlanEvent] = []
    low_us, high_us = (int(bound * SECOND_US) for bound in pause_s)
    end_us = seconds * SECOND_US
    for _ in range(members * seconds // 200):
        at_us = draws.within(WARM_UP_S * SECOND_US, end_us)
        lasting_us = draws.heavy_tailed_int(low_us, high_us)
        acts.append(PlanEvent(at_us, RingActKind.PAUSE, (draws.below(members),), lasting_us))
        at_us = draws.within(WARM_UP_S * SECOND_US, end_us)
        ends = (draws.below(members), draws.below(members))
        acts.append(PlanEvent(at_us, RingActKind.DEAFEN, ends, draws.within(low_us, 2 * high_us)))
    for minute in range(seconds // 60):
        acts.append(
            PlanEvent((minute * 60 + 30) * SECOND_US, RingActKind.STORM, (), 10 * SECOND_US)
        )
    return tuple(sorted(acts, key=lambda act: act.at_us))


def false_deaths(
    members: int, seconds: int, seed: int, acts: Sequence[PlanEvent], kind: type[RingMember]
) -> list[FalseDeath]:
    """Run the faults, and return all death verdicts. No member dies, so every verdict is false."""
    world = RingWorld(
        RingRunSettings(seed, members=members, successors_max=16),
        [address_of(number) for number in range(members)],
        kind=kind,
    )
    world.judge.grace_checked = kind is not PlainMember
    world.settle(members)
    for act in acts:
        world.at(act.at_us, None, lambda act=act: perform_act(world, act))
    world.run_until((seconds + 60) * SECOND_US)
    return world.judge.false_deaths


def episodes(verdicts: Sequence[FalseDeath]) -> int:
    """Count false deaths, treating closely spaced verdicts about the same member as one."""
    last_us: dict[Member, int] = {}
    count = 0
    for verdict in verdicts:
        count += verdict.at_us - last_us.get(verdict.member, -EPISODE_US) >= EPISODE_US
        last_us[verdict.member] = verdict.at_us
    return count
