"""Draws the scripts of a round."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from map_reduce.messages.timeouts import SCRIPT_ABSENT_S
from simulation.real_scripts.script import RealScriptPlan

MAPS = ("batches", "lanes")
ALL_KINDS = (*MAPS, "executor")


class ScriptStory(NamedTuple):
    """What can happen to a script, and how that must end.

    Attributes:
        kinds: the kinds of loops that it can happen to.
        outcome: what the script logs at the end; None if it does not live that long.
        phase: that of its loops in the history.
        is_long: whether it takes too long for a short run.
    """

    kinds: tuple[str, ...]
    outcome: str | None
    phase: str
    is_long: bool = False


STORIES = {
    "terminated": ScriptStory(ALL_KINDS, None, "cancelled"),  # by SIGTERM
    "killed": ScriptStory(ALL_KINDS, None, "cancelled"),  # by SIGKILL
    "stopped": ScriptStory(ALL_KINDS, "done", "done"),  # for a few seconds
    "frozen": ScriptStory(ALL_KINDS, "done", "done", is_long=True),  # stopped for much longer
    "asleep": ScriptStory(ALL_KINDS, "done", "done", is_long=True),  # it loses its connections too
    "cancelled": ScriptStory(ALL_KINDS, "JobCancelledError", "cancelled"),  # by another client
    "abandoned": ScriptStory(MAPS, "left", "cancelled"),  # it drops its iterator during a call
    "zipped": ScriptStory(MAPS, "done", "done"),
    "fed": ScriptStory(MAPS, "done", "done"),  # its input waits for its results
    "overspent": ScriptStory(("lanes",), "CallLimitError", "failed"),
    "resized": ScriptStory(ALL_KINDS, "done", "done"),
    "flooded": ScriptStory(MAPS, "left", "cancelled", is_long=True),  # by gigabytes, unless bounded
}

LARGE_BYTES = 200_000


def draw_round(seed: int, folder: Path, *, is_long: bool) -> list[RealScriptPlan]:
    """Return a script for each story. Three seeds in a row give each story all its kinds."""
    draw = random.Random(seed)
    plans = []
    for place, (name, story) in enumerate(STORIES.items()):
        if is_long or not story.is_long:
            kind = story.kinds[(seed + place) % len(story.kinds)]
            plain = _draw_plain(draw, str(folder / f"{name}-{seed}"), name, kind)
            plans.append(_fit_to_story(draw, plain))
    if is_long and draw.random() < 0.5:  # a cancellation could be lost with the node
        return [_expect_lost_node(plan) for plan in plans if plan.story != "cancelled"]
    return plans


def _expect_lost_node(plan: RealScriptPlan) -> RealScriptPlan:
    """The calls that a dead node was allowed count as made, so no ``calls_max`` is sure to last."""
    calls_max = plan.calls_max if plan.story == "overspent" else None
    return replace(plan, loses_node=True, calls_max=calls_max)


def _draw_plain(draw: random.Random, path: str, story: str, kind: str) -> RealScriptPlan:
    items = draw.randint(20, 40)
    return RealScriptPlan(
        path,
        story,
        kind,
        items,
        concurrency=None if kind == "batches" else draw.randint(2, 4),
        calls_max=items if kind == "lanes" else None,
        call_s=draw.uniform(0.01, 0.05),
        sizes=((0, 0), (10_000, 0), (0, 100_000)),  # the larger ones are files on the nodes
        read_in_thread=draw.random() < 0.3,
        held=draw.randrange(5, items - 5),
    )


def _fit_to_story(draw: random.Random, plan: RealScriptPlan) -> RealScriptPlan:
    # The results of a batch arrive together, and only the first item is sure to travel alone.
    waiting = replace(plan, opens_gate=True, held=plan.held if plan.kind == "lanes" else 1)
    free = replace(plan, held=None, calls_max=None)
    match plan.story:
        case "stopped":
            return replace(plan, stopped_s=draw.uniform(0.5, 3.0))
        case "frozen":
            return replace(plan, stopped_s=draw.uniform(1.5, 2.5) * SCRIPT_ABSENT_S)
        case "asleep":  # only the held call is made twice
            calls_max = plan.calls_max and plan.calls_max + 1
            return replace(plan, stopped_s=draw.uniform(0.0, 15.0), calls_max=calls_max)
        case "abandoned":
            return replace(plan, items=1_000_000, calls_max=None)
        case "zipped":
            return replace(waiting, loops=draw.randint(3, 5))
        case "fed":
            return replace(free, call_s=0.0, burst=draw.randint(1, 7), read_in_thread=True)
        case "overspent":
            return replace(free, calls_max=plan.items // 2)
        case "resized":
            sizes = [(0, 0), (LARGE_BYTES, 0), (0, LARGE_BYTES), (LARGE_BYTES, LARGE_BYTES)]
            draw.shuffle(sizes)
            return replace(free, items=580, quick=500, call_s=0.0, sizes=(*sizes,), stretch=10)
        case "flooded":
            large = draw.choice([(LARGE_BYTES, 0), (0, LARGE_BYTES)])
            quick = 20_000 if plan.kind == "batches" else 2_000
            free = replace(free, items=200_000, quick=quick, call_s=0.0, sizes=(large,))
            return replace(free, body_s=0.05, leaves_after=quick + 200)
    return plan
