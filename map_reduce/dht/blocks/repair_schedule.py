"""Decides when a member runs its next repair pass.

The delay depends on what has happened since the last pass::

    neighbours changed   run once they have been stable for ``settle_s``
    work was done        run again after ``settle_s``, because there might be more
    a member was silent  back off exponentially, based on ``settle_s``
    nothing              run after ``interval_s``, which is also the maximum delay
"""

from __future__ import annotations

from map_reduce.messages.identifiers import Member

UNSETTLED_MAX = 10
"""Maximum time to postpone a repair pass while neighbours change, in multiples of ``settle_s``."""

RingPosition = tuple[Member | None, tuple[Member, ...]]
"""A member's predecessor and successors."""


class RepairSchedule:
    """Tracks when the next repair pass is due.

    Args:
        settle_s: how long the neighbours must be stable before a pass runs.
        interval_s: seconds between passes while nothing changes.
        place: the member's current predecessor and successors.
    """

    def __init__(
        self, settle_s: float, interval_s: float, place: RingPosition, now_s: float
    ) -> None:
        self._settle_s = settle_s
        self._interval_s = interval_s
        self._seen = place
        self._changed_s = now_s
        # The time at which the neighbours started changing, or the time of the last repair pass.
        self._changing_since_s = now_s
        self._next_s = now_s + settle_s
        self._failures = 0

    def schedule_soon(self, now_s: float) -> None:
        """Schedule a repair pass for no later than ``settle_s`` from now."""
        self._next_s = min(self._next_s, now_s + self._settle_s)

    def claim_due_pass(self, place: RingPosition, now_s: float) -> bool:
        """Return whether a repair pass is due, and if so, schedule the following pass."""
        if place != self._seen:
            if now_s - self._changed_s > self._settle_s:
                self._changing_since_s = now_s
            self._changed_s = now_s
            self._seen = place
            latest_s = self._changing_since_s + UNSETTLED_MAX * self._settle_s
            self._next_s = min(now_s + self._settle_s, max(now_s, latest_s))
        if now_s < self._next_s:
            return False
        self._next_s = now_s + self._interval_s
        self._changing_since_s = now_s
        return True

    def ended(self, *, busy: bool, failed: bool, now_s: float) -> None:
        """Schedule the next repair pass after a pass has finished.

        Args:
            busy: whether the finished pass found any work.
            failed: whether the finished pass left work undone.
        """
        self._failures = self._failures + 1 if failed else 0
        if failed:
            wait_s = self._settle_s * 2.0 ** min(self._failures, 20)
        else:
            wait_s = self._settle_s if busy else self._interval_s
        self._next_s = min(self._next_s, now_s + min(wait_s, self._interval_s))
