"""Draws the items, the limits and the faults of a simulated loop."""

from __future__ import annotations

from dataclasses import dataclass

from map_reduce.messages.calls import CallLimits
from map_reduce.testing.virtual_cluster.plan import EventPlan, PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream

RAISES, CRASHES, UNPICKLABLE = "raises", "crashes", "has a result that does not pickle"

DIES, CUT_OFF, JOINS, PREEMPTS, KILLS = "dies", "is cut off", "joins", "preempts", "kills a worker"


@dataclass(frozen=True)
class LoopPlan(EventPlan):
    """One run.

    Attributes:
        slots: of each node that is there from the start.
        limits: for the calls; None if the items go in batches.
        slow, bad: the items that take seconds, and what is wrong with those that always fail.
        delay_us_max: of a message.
        acts: a node that dies or is cut off returns after the act's duration.
    """

    seed: int
    slots: tuple[int, ...]
    items: int
    limits: CallLimits | None
    skips: bool
    backups: bool
    slow: frozenset[int]
    bad: dict[int, str]
    delay_us_max: int
    acts: tuple[PlanEvent, ...]


def draw_plan(seed: int) -> LoopPlan:
    """Return a run: with batches for an even seed, and with lanes for an odd one."""
    draw = RandomStream(seed, "loops")
    slots = tuple(draw.within(1, 3) for _ in range(draw.within(1, 4)))
    items, limits = draw.within(1, 80 if seed % 2 else 400), None
    if seed % 2:
        calls_max = draw.one_of((None, None, items // 2, items, 5 * items))
        concurrency, rate_per_s = draw.one_of((0, 1, 3, 20)), draw.one_of((0.0, 0.0, 5.0, 50.0))
        limits = CallLimits(concurrency, rate_per_s, calls_max=calls_max)
    slow = frozenset(draw.below(items) for _ in range(draw.below(8)))
    flaws = RAISES, CRASHES, UNPICKLABLE
    bad = {draw.below(items): draw.one_of(flaws) for _ in range(draw.one_of((0, 0, 1, 3)))}
    kinds = [draw.one_of((DIES, CUT_OFF, JOINS, PREEMPTS)) for _ in range(draw.below(7))]
    if draw.chance(0.3):  # after two kills, a good item can rightly count as bad
        kinds.append(KILLS)
    acts = [
        PlanEvent(
            draw.heavy_tailed(0, 15 * SECOND_US),
            kind,
            (len(slots) + number if kind == JOINS else draw.below(len(slots)),),
            draw.within(SECOND_US, 12 * SECOND_US) if kind in (DIES, CUT_OFF, PREEMPTS) else 0,
        )
        for number, kind in enumerate(kinds)
    ]
    acts.sort(key=lambda act: act.at_us)
    options = draw.chance(0.4), draw.chance(0.5)
    delay_us_max = draw.one_of((100, 20_000, 400_000))
    return LoopPlan(seed, slots, items, limits, *options, slow, bad, delay_us_max, tuple(acts))
