"""Tracks the items that must finish before a loop can raise its error.

A loop raises an error once a retry has confirmed it and all earlier items have their results. The
tasks for these items are *urgent*. By the time the script learns of a failure, the slot has gone to
a later item, which can take hours. So if only later items are blocking the urgent tasks, the
scheduler stops one of those items. It runs again if the retry succeeds.

A loop that skips bad items, such as an executor's, needs all of its calls. It has no urgent tasks
unless it is already failing.
"""

from __future__ import annotations

from operator import attrgetter

from map_reduce.scheduling.jobs.tasks import MapTask
from map_reduce.scheduling.loops.ledger import LoopLedger, LoopTaskPosition

URGENT_WAIT_S = 1.0
"""How long an urgent task waits for a free slot before it preempts a later item."""


class PendingErrors:
    """Tracks the failures of one loop whose items are waiting for a retry."""

    def __init__(self, ledger: LoopLedger, *, skips: bool) -> None:
        self._ledger = ledger
        self._skips = skips
        # The positions of the first and last item of each failed range.
        self._spans: set[tuple[LoopTaskPosition, LoopTaskPosition]] = set()

    def __bool__(self) -> bool:
        return bool(self._spans) or self._ledger.is_failing

    def add(self, task: MapTask, record: int | None = None) -> None:
        """Record that a task failed. ``record`` is the failed item's index in its batch, if
        known."""
        if not self._skips:
            last = (task.end or 1) - 1 if record is None else max(task.first, record)
            self._spans.add((task.place, (task.index, last)))

    def forget_settled(self) -> None:
        """Forget the failures whose items have since succeeded."""
        if self._spans:
            places = [task.place for task in self._ledger.open_tasks]
            self._spans = {
                (first, last)
                for first, last in self._spans
                if any(first <= place <= last for place in places)
            }

    def is_urgent(self, task: MapTask) -> bool:
        if not (self and self._ledger.is_open(task)):
            return False
        return not self._spans or task.place <= min(last for _, last in self._spans)

    def find_first(self) -> MapTask | None:
        """Return the first urgent task."""
        return min(self._ledger.open_tasks, key=attrgetter("place"), default=None) if self else None
