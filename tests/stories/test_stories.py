"""Snapshot tests of readable protocol traces, so that protocol changes can be reviewed as diffs.

Regenerate the traces with ``MR_REWRITE_STORIES=1 python -m pytest tests/stories``.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from map_reduce.testing.virtual_cluster.plan import PlanEvent
from map_reduce.testing.virtual_cluster.world import SECOND_US
from simulation.ring.plan import RingActKind, RingPlan, RingRunSettings, draw_plan
from simulation.ring.run import perform_act, run_plan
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
    lines = [line for line in lines if not re.search("Ping|Gossip|GetWitnessReports", line)]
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
    """Drop repeated trace lines, which come from rounds that change nothing."""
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


def assert_as_written(name: str, story: str) -> None:
    path = HERE / name
    if REWRITE:
        path.write_text(story, encoding="utf-8")
    assert story == path.read_text(encoding="utf-8"), "rewrite with MR_REWRITE_STORIES=1"


@pytest.mark.parametrize("name", STORIES)
def test_protocol_trace_matches_golden_file(name: str) -> None:
    assert_as_written(name, tell(name))


def test_dead_node_is_detected_even_if_its_witnesses_are_still_joining() -> None:
    settings = RingRunSettings(seed=267, members=6, seconds=30, quiet_s_max=30)
    verdict = run_plan(settings, draw_plan(settings), readable=True)
    assert not verdict.violation
    about = [
        "n2 crashes, and n5 and n0 restart behind it. They cannot join until n2 is declared dead,",
        "and cannot confirm its death until they have joined. So n1 asks other witnesses.",
        "predecessor ← · → successors; the first 20 seconds and all messages are left out",
        "",
    ]
    changes = [line for line in verdict.lines if re.search(r"ms  [ *]", line)]
    late = [line for line in changes if float(line.split()[0]) > 20_000]
    assert_as_written("abstaining_witnesses.txt", "\n".join([*about, *late, ""]))
