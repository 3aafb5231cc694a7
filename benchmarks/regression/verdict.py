"""Decide from noisy timings whether the new version of a program is slower than the old one."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from lib.usage import Run

RATIO_MAX = 1.05
"""The highest ratio of the median wall times that does not count as a slowdown."""

SLOWER_ROUNDS_MIN = 0.85
"""The fraction of rounds that the new version must lose to confirm a slowdown."""

OK, UNCLEAR, SLOWER = "", "unclear", "SLOWER"


class Round(NamedTuple):
    """One run of each version."""

    old: Run
    new: Run


def judge(rounds: Sequence[Round]) -> str:
    """Return OK, SLOWER, or UNCLEAR if the median is slower but the rounds disagree."""
    old_s = statistics.median(each.old.wall_s for each in rounds)
    new_s = statistics.median(each.new.wall_s for each in rounds)
    if new_s <= RATIO_MAX * old_s:
        return OK
    lost = sum(each.new.wall_s > each.old.wall_s for each in rounds)
    return SLOWER if lost >= max(2, SLOWER_ROUNDS_MIN * len(rounds)) else UNCLEAR


def alternate(
    run: Callable[[str], Mapping[str, Run]], rounds: int, extra_rounds: int
) -> dict[str, list[Round]]:
    """Run both versions, with up to ``extra_rounds`` additional rounds while a phase looks slower.

    Args:
        run: takes "old" or "new", and returns the measurement of each phase of the program.
    """
    phases: dict[str, list[Round]] = {}
    for number in range(rounds + extra_rounds):
        if number >= rounds and all(judge(each) == OK for each in phases.values()):
            break
        # Reversing the order in every other round cancels a steady drift of the machine's speed.
        order = ("new", "old") if number % 2 else ("old", "new")
        runs = {version: run(version) for version in order}
        for phase, old in runs["old"].items():
            phases.setdefault(phase, []).append(Round(old, runs["new"][phase]))
    return phases
