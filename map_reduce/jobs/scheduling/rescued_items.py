"""Bounds how many items of a stage come from rows that a limit has counted already.

A limit counts a row or group once, however many of its items fail after a join or ``rebalance()``.
Its good items are *rescued*. They, and the items that are made of them, can still fail later. Items
do not carry their source through a shuffle, so the limit *excuses* as many failures of a phase as
rescued items can reach it (``docs/decisions/0072-a-limit-counts-a-row-once.md``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from map_reduce.messages import COUNT_MAX, Tally
from map_reduce.messages.tally import StepFigures

_SUMMARIZING = {"aggregate", "count_by", "distinct", "group_by", "limit", "reduce_by_key", "sort"}
"""These steps can leave few items too, but would leave some without the rescued ones."""


class RescuedItems:
    """The upper bounds for one stage.

    Args:
        mapped: how many rescued items the stage can get as records.
        broadcast: how many can be in the sides of its joins that every worker has.
    """

    def __init__(self, mapped: int = 0, broadcast: int = 0) -> None:
        self._mapped = mapped
        self.broadcast = broadcast
        self._sums: Counter[tuple[str, str]] = Counter()
        # No bound falls when an output is lost, since reduce tasks can have read that already.
        self._peaks: Counter[tuple[str, str]] = Counter()
        self._fan_out = {"map": 1, "reduce": 1}

    def add(self, phase: str, tally: Tally, sign: int = 1) -> None:
        """Add the tally of a task, or with the sign -1 take it back."""
        self._fan_out[phase] = max(self._fan_out.get(phase, 1), tally.fan_out)
        self._sums[phase, "rescued"] += sign * tally.items_rescued
        self._sums[phase, "matches"] += sign * tally.side_matches
        self._peaks |= self._sums

    def count_input(self, phase: str) -> int:
        """Return how many records ("map") or keys ("reduce") can have a rescued item."""
        if phase == "map":
            return self._mapped + self.broadcast * self._peaks["map", "matches"]
        return self.count_output("map")

    def count_output(self, phase: str = "reduce") -> int:
        """Return how many results of a phase can be rescued items, or be made of one."""
        passed_on = self.count_input(phase) * self._fan_out[phase]
        return min(COUNT_MAX, passed_on + self._peaks[phase, "rescued"])


def count_fewest_kept(steps: Iterable[StepFigures], earlier: int) -> int:
    """Return ``Tally.fewest_kept`` after these steps. ``earlier`` covers stages from the cache."""
    kept = [
        step.items_out
        for step in steps
        if step.kind == "step" and step.items_in != step.items_out
        if step.name.partition("(")[0] not in _SUMMARIZING
    ]
    return min(filter(None, [*kept, earlier]), default=0)
