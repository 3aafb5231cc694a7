"""Stops a loop whose calls all fail, so that it does not skip its whole input.

A rerun calls only the items that are new or failed before. Failures that were far apart in the
input would then look consecutive. A cached item therefore separates the failures before it from
those after it, as it does in a pipeline. Calls finish in any order, so each range of items between
two cached ones has its own streak. A successful call resets all streaks.

In the first run, the item after a range was called while the range's last items were unfinished,
and its success reset the streak. These last items therefore cannot stop a rerun either.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from map_reduce.errors import BadRecordsError
from map_reduce.messages.calls import FailureStreak
from map_reduce.messages.work import Failure


class _UncachedRange(msgspec.Struct):
    """A run of consecutive uncached items, with its failure streak."""

    streak: FailureStreak = FailureStreak()
    streak_since_s: float = 0.0
    unfinished: int = 0


class OutageDetector:
    """Counts the consecutive failures of a loop. It keeps state only for unfinished items."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._successes = 0
        self._last_range = _UncachedRange()
        self._ranges: dict[int, _UncachedRange] = {}  # by batch index

    def add(self, index: int) -> None:
        """Register the next item that needs a call."""
        self._ranges[index] = self._last_range
        self._last_range.unfinished += 1

    def end_range(self) -> None:
        """Record that the next item is cached."""
        self._last_range = _UncachedRange()

    def complete(
        self, index: int, failed: FailureStreak | None, slots: int, now_s: float
    ) -> Failure | None:
        """Record an item's outcome, and return the loop's failure if the streak is too long.

        Args:
            failed: describes the item's failure; None if its call did not fail.
            slots: the number of concurrent calls if there is no concurrency limit.
        """
        items = self._ranges.pop(index)
        items.unfinished -= 1
        if failed is None:
            self._successes += 1
            return None
        if items.streak.successes < self._successes or not items.streak.failures:
            items.streak = FailureStreak()
            items.streak_since_s = now_s
        items.streak = replace(
            failed,
            successes=self._successes,
            failures=items.streak.failures + 1,
            outages=items.streak.outages + failed.outages,
        )
        # The last items of a range cannot stop the loop, because call streams prefetch two items
        # per concurrent call. See the module docstring.
        if items is not self._last_range and items.unfinished < 2 * (self._concurrency or slots):
            return None
        if items.streak.is_too_long(self._concurrency, now_s - items.streak_since_s):
            return Failure(BadRecordsError.__name__, items.streak.describe())
        return None
