"""Decides in which order stored blocks are checked against their digests.

Damaged blocks that a reader reported or that no member accepts come first. Then come the blocks
that the data folder held when the node started, and then every block once per round: disks lose
bits silently, and no reader notices the damage of a copy that is never read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

ROUND_S = 7 * 24 * 3600.0
"""From the end of one round over all blocks to the start of the next."""

SUSPECTS_MAX = 10_000
"""Damaged blocks that wait to be checked; readers will report any others again."""


class ScrubQueue:
    """A queue of the names of blocks that have to be checked.

    Args:
        names: of the blocks that are here at the start.
        now_s: the time.
    """

    def __init__(self, names: Iterable[str], now_s: float, round_s: float = ROUND_S) -> None:
        self._unchecked = deque(names)
        self._suspects: dict[str, None] = {}
        self._round_s = round_s
        self._next_round_s = now_s + round_s

    def suspect(self, name: str) -> None:
        if len(self._suspects) < SUSPECTS_MAX:
            self._suspects[name] = None

    def next(self, all_names: Callable[[], Iterable[str]], now_s: float) -> str | None:
        """The next block to check, if any; ``all_names`` names the blocks of a new round."""
        if self._suspects:
            name = next(iter(self._suspects))
            del self._suspects[name]
            return name
        if self._unchecked:
            self._next_round_s = now_s + self._round_s
            return self._unchecked.popleft()
        if now_s >= self._next_round_s:
            self._next_round_s = now_s + self._round_s
            self._unchecked.extend(all_names())
            return self._unchecked.popleft() if self._unchecked else None
        return None
