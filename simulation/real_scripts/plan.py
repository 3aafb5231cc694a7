"""Generates the plans for the scripts that run together in one round."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from map_reduce.messages.timeouts import SCRIPT_ABSENT_S
from simulation.real_scripts.script import RealScriptPlan

MAPS = ("batches", "lanes")
ALL_KINDS = (*MAPS, "executor")


class ScriptScenario(NamedTuple):
    """A test scenario (*story*) for a script, with its expected outcome.

    Attributes:
        kinds: the kinds of loops to which the scenario applies.
        outcome: the outcome that the script must log, or None if it is killed first.
        phase: the phase that the history must show for the script's loops.
        is_long: whether the scenario is too slow for a short run.
    """

    kinds: tuple[str, ...]
    outcome: str | None
    phase: str
    is_long: bool = False


STORIES = {
    # The script receives SIGTERM or SIGKILL.
    "terminated": ScriptScenario(ALL_KINDS, None, "cancelled"),
    "killed": ScriptScenario(ALL_KINDS, None, "cancelled"),
    # The script is stopped for a few seconds.
    "stopped": ScriptScenario(ALL_KINDS, "done", "done"),
    # The script is stopped for much longer, but keeps its connections.
    "frozen": ScriptScenario(ALL_KINDS, "done", "done", is_long=True),
    # The script is stopped, and also loses its connections.
    "asleep": ScriptScenario(ALL_KINDS, "done", "done", is_long=True),
    # Another client cancels the loop.
    "cancelled": ScriptScenario(ALL_KINDS, "JobCancelledError", "cancelled"),
    # The script drops its iterator while a call is running.
    "abandoned": ScriptScenario(MAPS, "left", "cancelled"),
    "zipped": ScriptScenario(MAPS, "done", "done"),
    # The loop's input blocks until the earlier results have been consumed.
    "fed": ScriptScenario(MAPS, "done", "done"),
    "overspent": ScriptScenario(("lanes",), "CallLimitError", "failed"),
    "resized": ScriptScenario(ALL_KINDS, "done", "done"),
    # Without backpressure, the loop would buffer gigabytes of items or results.
    "flooded": ScriptScenario(MAPS, "left", "cancelled", is_long=True),
}

LARGE_BYTES = 200_000


def draw_round(seed: int, folder: Path, *, is_long: bool) -> list[RealScriptPlan]:
    """Return one plan per scenario. Three consecutive seeds cover all kinds of loops for each."""
    draw = random.Random(seed)
    plans = []
    for index, (name, story) in enumerate(STORIES.items()):
        if is_long or not story.is_long:
            kind = story.kinds[(seed + index) % len(story.kinds)]
            plain = _draw_plain(draw, str(folder / f"{name}-{seed}"), name, kind)
            plans.append(_adapt_to_scenario(draw, plain))
    if is_long and draw.random() < 0.5:
        # This round kills a node. Omit the cancellation, which could be lost with that node.
        return [_expect_lost_node(plan) for plan in plans if plan.story != "cancelled"]
    return plans


def _expect_lost_node(plan: RealScriptPlan) -> RealScriptPlan:
    """Adapt a plan to a round in which a node is killed.

    A dead node's quota counts as spent, so any ``calls_max`` could run out. The limit is therefore
    removed, unless the scenario is meant to exceed it.
    """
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
        # The larger payloads are stored as files on the nodes.
        sizes=((0, 0), (10_000, 0), (0, 100_000)),
        read_in_thread=draw.random() < 0.3,
        held=draw.randrange(5, items - 5),
    )


def _adapt_to_scenario(draw: random.Random, plan: RealScriptPlan) -> RealScriptPlan:
    # A batch's results are delivered together, and only the first item is guaranteed to be sent on
    # its own. With batches, the blocked item must therefore be the second one.
    waiting = replace(plan, opens_gate=True, held=plan.held if plan.kind == "lanes" else 1)
    free = replace(plan, held=None, calls_max=None)
    match plan.story:
        case "stopped":
            return replace(plan, stopped_s=draw.uniform(0.5, 3.0))
        case "frozen":
            return replace(plan, stopped_s=draw.uniform(1.5, 2.5) * SCRIPT_ABSENT_S)
        case "asleep":
            # Allow one extra call, because only the blocked call is repeated.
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
