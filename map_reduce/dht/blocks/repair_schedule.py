"""Decides when a member runs its next repair pass.

The time depends on what has happened since the last pass::

    neighbours changed   once they have been the same for ``settle_s``
    work was done        after ``settle_s`` again, because there may be more
    a member was silent  after ``settle_s``, twice that, four times …
    nothing              after ``interval_s``, and never later than that
"""

from __future__ import annotations

from map_reduce.messages.identifiers import Member

UNSETTLED_MAX = 10
"""After this many times ``settle_s``, a pass no longer waits for neighbours to settle."""

RingPosition = tuple[Member | None, tuple[Member, ...]]
"""A member's predecessor and successors."""


class RepairSchedule:
    """Keeps the time of the next repair pass.

    Args:
        settle_s: how long the neighbours must have been the same.
        interval_s: between two passes while nothing happens.
        place: the member's current place in the ring.
    """

    def __init__(
        self, settle_s: float, interval_s: float, place: RingPosition, now_s: float
    ) -> None:
        self._settle_s = settle_s
        self._interval_s = interval_s
        self._seen = place
        self._changed_s = now_s
        self._changing_since_s = now_s  # the first of a series of changes, or the last pass
        self._next_s = now_s + settle_s
        self._failures = 0

    def soon(self, now_s: float) -> None:
        """Run a pass as soon as the current changes have settled."""
        self._next_s = min(self._next_s, now_s + self._settle_s)

    def due(self, place: RingPosition, now_s: float) -> bool:
        """Whether to run a pass now. The next one follows after the interval, unless it is set
        earlier."""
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
        """Note that a pass has ended: ``busy`` if it found work, ``failed`` if work is left."""
        self._failures = self._failures + 1 if failed else 0
        if failed:
            wait_s = self._settle_s * 2.0 ** min(self._failures, 20)
        else:
            wait_s = self._settle_s if busy else self._interval_s
        self._next_s = min(self._next_s, now_s + min(wait_s, self._interval_s))
