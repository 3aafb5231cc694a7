"""Decides when a node drops what it still keeps of deleted records.

A deleted record's tombstone takes about 1 kB on each member. After a day, each holder makes sure
that the tombstone is committed, and then *buries* the record: it remembers only the name
(``paxos.py``). That is enough to answer that the record was deleted. Former members regularly ask
about the records that they hold, and bury those that were deleted in their absence. Names are
remembered for ``NAMES_KEPT_S``, and at most the latest ``NAMES_MAX``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from map_reduce.dht.records.paxos import Held

TOMBSTONE_KEPT_S = 24 * 3600.0

DELETION_CHECK_S = 6 * 3600.0
"""How often a node asks whether a record that it holds was deleted in its absence."""

NAMES_KEPT_S = 30 * 24 * 3600

NAMES_MAX = 100_000
"""Buried names remembered: about 10 MB."""


class TombstoneChecks:
    """Decides when this node checks whether a record was deleted.

    Args:
        now_s: monotonic seconds.
        draw: a random number, evenly from 0 to 1.
    """

    def __init__(self, now_s: Callable[[], float], draw: Callable[[], float]) -> None:
        self._now_s = now_s
        self._draw = draw
        self._due_s: dict[str, tuple[bool, float]] = {}

    def due(self, held: Held) -> bool:
        """Whether to read the record; the caller buries it if a tombstone is committed."""
        if held.state is None:
            return False
        now_s = self._now_s()
        deleted = held.state.deleted
        noted = self._due_s.get(held.name)
        if noted is None or noted[0] != deleted:
            wait_s = TOMBSTONE_KEPT_S if deleted else DELETION_CHECK_S * self._draw()
            self._due_s[held.name] = deleted, now_s + wait_s
            return False
        if now_s < noted[1]:
            return False
        self._due_s[held.name] = deleted, now_s + DELETION_CHECK_S * (0.5 + self._draw())
        return True

    def keep(self, names: Iterable[str]) -> None:
        """Forget all other names."""
        for name in self._due_s.keys() - set(names):
            del self._due_s[name]


def find_expired_names(
    entries: Iterable[Held], now_s: int, names_max: int = NAMES_MAX
) -> list[str]:
    """The buried names that need not be remembered any longer.

    ``now_s``: seconds since 1970, because names outlive restarts.
    """
    buried = sorted(((held.buried_s, held.name) for held in entries if held.buried_s), reverse=True)
    return [
        name
        for rank, (buried_s, name) in enumerate(buried)
        if rank >= names_max or now_s - buried_s > NAMES_KEPT_S
    ]
