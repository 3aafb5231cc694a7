"""Bounds how many items of a stage come from rows that a limit has counted already.

A limit counts a row or group once, however many of its items fail after a join or ``rebalance()``.
Its good items are *rescued*. They, and the items that are made of them, can still fail later. Items
do not carry their source through a shuffle, so the limit *excuses* as many failures of a phase as
rescued items can reach it (``docs/decisions/0072-a-limit-counts-a-row-once.md``).
"""

from __future__ import annotations

from collections import Counter

from map_reduce.messages import COUNT_MAX, Tally
from map_reduce.messages.tally import RescuedInput


class RescuedItems:
    """The bounds for the two phases of one stage."""

    def __init__(self, given: RescuedInput) -> None:
        self.given = given
        self._sums: Counter[tuple[str, str]] = Counter()
        # No bound falls when an output is lost, since reduce tasks can have read that already.
        self._peaks: Counter[tuple[str, str]] = Counter()
        self._fan_out = {"map": 1, "reduce": 1}

    def add(self, phase: str, tally: Tally, sign: int = 1) -> None:
        """Add the tally of a task, or with the sign -1 take it back."""
        self._fan_out[phase] = max(self._fan_out.get(phase, 1), tally.fan_out)
        self._sums[phase, "rescued"] += sign * tally.items_rescued
        self._sums[phase, "matches"] += sign * tally.side_matches
        self._sums[phase, "made"] += sign * tally.items_made
        self._sums[phase, "dropping"] += sign * tally.has_dropped
        self._peaks |= self._sums

    def count_input(self, phase: str) -> int:
        """Return how many records ("map") or keys ("reduce") can have a rescued item."""
        if phase == "map":
            return self.given.mapped + self.given.broadcast * self._peaks["map", "matches"]
        return self.count_output("map")

    def count_output(self, phase: str = "reduce") -> int:
        """Return how many results of a phase can be rescued items, or be made of one."""
        passed_on = self.count_input(phase) * self._fan_out[phase]
        return min(COUNT_MAX, passed_on + self._peaks[phase, "rescued"])

    def gets_others(self, phase: str) -> bool:
        """Whether a phase would surely have some input without the rescued items."""
        if phase == "map":
            return self.given.has_others and not self.given.broadcast
        return self.gives_others("map")

    def gives_others(self, phase: str = "reduce") -> bool:
        """Whether a phase would surely have some results without the rescued items."""
        passes_them_on = self.gets_others(phase) and not self._sums[phase, "dropping"]
        return passes_them_on or self._sums[phase, "made"] > self.count_output(phase)
