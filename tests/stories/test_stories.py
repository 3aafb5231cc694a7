"""Stories of the protocol, as text: read them, and review a change of them as a diff.

``MR_REWRITE_STORIES=1 python -m pytest tests/stories`` writes them anew.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from map_reduce.testing.virtual_cluster.plan import PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US
from simulation.ring.plan import RingActKind, RingPlan, RingRunSettings
from simulation.ring.run import perform_act
from simulation.ring.trace import describe_state
from simulation.ring.world import RingWorld, in_ring_order

HERE = Path(__file__).parent
REWRITE = bool(os.environ.get("MR_REWRITE_STORIES"))
A, B, C, D = range(4)


def s(seconds: float) -> int:
    return int(seconds * SECOND_US)


START = (PlanEvent(0, RingActKind.CREATE, (A,)), PlanEvent(s(1), RingActKind.JOIN, (C, A)))

STORIES = {
    "join.txt": ("c joins the ring of a.", START, 3),
    "join_during_stabilize.txt": (
        "b joins between a and c, and d after c, while the others stabilize.",
        (
            *START,
            PlanEvent(s(3), RingActKind.JOIN, (B, A)),
            PlanEvent(s(3.004), RingActKind.JOIN, (D, A)),
        ),
        5,
    ),
    "leave.txt": ("b leaves in order.", (*START, PlanEvent(s(3), RingActKind.LEAVE, (C,))), 5),
    "last_of_two.txt": (
        "c crashes, and a carries on alone.",
        (*START, PlanEvent(s(3), RingActKind.CRASH, (C,))),
        10,
    ),
    "split_and_merge.txt": (
        "a and c do not reach each other for forty seconds; each goes on alone, then they meet.",
        (*START, PlanEvent(s(3), RingActKind.SPLIT, (A,), s(40))),
        70,
    ),
}


def tell(name: str) -> str:
    about, acts, seconds = STORIES[name]
    world = RingWorld(RingRunSettings(seed=1, members=4), list(in_ring_order(4)), readable=True)
    plan = RingPlan(acts, s(seconds))
    for act in plan.acts:
        world.at(act.at_us, None, lambda act=act: perform_act(world, act))
    world.run_until(plan.quiet_from_us)
    ends = [describe_state(process.ring) for process in world.processes()]
    lines = world.trace.lines or []
    lines = [line for line in lines if not re.search("Ping|Gossip|HeardOf", line)]
    lines = _without_repetitions(lines)
    return "\n".join(
        [
            about,
            "predecessor ← · → successors; pings and gossip are left out",
            "",
            *lines,
            "",
            *ends,
            "",
        ]
    )


def _without_repetitions(lines: list[str]) -> list[str]:
    """Leave out rounds that change nothing: what was told before in the same words."""
    printed: set[str] = set()
    kept = []
    for line in lines:
        words = line.split("ms  ", 1)[1]
        if words.startswith((" ", "***")):
            printed.clear()
        if words not in printed:
            kept.append(line)
        printed.add(words)
    return kept


@pytest.mark.parametrize("name", STORIES)
def test_the_story_is_as_written(name: str) -> None:
    path = HERE / name
    if REWRITE:
        path.write_text(tell(name), encoding="utf-8")
    assert tell(name) == path.read_text(encoding="utf-8"), "rewrite with MR_REWRITE_STORIES=1"
