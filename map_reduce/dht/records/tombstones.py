"""Decides when a node discards the remaining state of deleted records.

A deleted record's tombstone takes about 1 kB on each member. After a day, each holder verifies that
the tombstone is committed, and then *buries* the record, which means that it keeps only the name
(``paxos.py``). The name is enough to report that the record was deleted. Former members
periodically read the records that they hold, and bury any that were deleted without their
knowledge. Names are kept for ``NAMES_KEPT_S``, up to a maximum of the latest ``NAMES_MAX``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from map_reduce.dht.records.paxos import Held

TOMBSTONE_KEPT_S = 24 * 3600.0

DELETION_CHECK_S = 6 * 3600.0
"""Average interval at which a node checks whether it has missed a record's deletion."""

NAMES_KEPT_S = 30 * 24 * 3600

NAMES_MAX = 100_000
"""Maximum number of deleted records' names to remember. This many names take about 10 MB."""


class TombstoneChecks:
    """Schedules this node's checks of whether its records have been deleted.

    Args:
        now_s: returns the monotonic time in seconds.
        draw: returns a uniform random number between 0 and 1.
    """

    def __init__(self, now_s: Callable[[], float], draw: Callable[[], float]) -> None:
        self._now_s = now_s
        self._draw = draw
        self._due_s: dict[str, tuple[bool, float]] = {}

    def is_check_due(self, held: Held) -> bool:
        """Return whether it is time to read the record, and to bury it if it was deleted."""
        if held.state is None:
            return False
        now_s = self._now_s()
        deleted = held.state.deleted
        scheduled = self._due_s.get(held.name)
        if scheduled is None or scheduled[0] != deleted:
            wait_s = TOMBSTONE_KEPT_S if deleted else DELETION_CHECK_S * self._draw()
            self._due_s[held.name] = deleted, now_s + wait_s
            return False
        if now_s < scheduled[1]:
            return False
        self._due_s[held.name] = deleted, now_s + DELETION_CHECK_S * (0.5 + self._draw())
        return True

    def keep(self, names: Iterable[str]) -> None:
        """Stop tracking all records except those with the given names."""
        for name in self._due_s.keys() - set(names):
            del self._due_s[name]


def find_expired_names(
    entries: Iterable[Held], now_s: int, names_max: int = NAMES_MAX
) -> list[str]:
    """Return the names of the buried records that no longer need to be remembered.

    ``now_s`` is a Unix time, because the names persist across restarts.
    """
    buried = sorted(((held.buried_s, held.name) for held in entries if held.buried_s), reverse=True)
    return [
        name
        for rank, (buried_s, name) in enumerate(buried)
        if rank >= names_max or now_s - buried_s > NAMES_KEPT_S
    ]
