"""Decides the order in which stored blocks are verified against their digests.

Suspect blocks come first: those that a reader reported as corrupt, or that a peer rejected. Next
come the blocks that were in the data folder when the node started. After that, every block is
verified once per round, because disks corrupt data silently, and readers cannot detect corruption
in a copy that is never read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

ROUND_S = 7 * 24 * 3600.0
"""Seconds from the end of one verification of all blocks to the start of the next."""

SUSPECTS_MAX = 10_000
"""Maximum number of possibly corrupt blocks that are queued for verification.

Further reports are dropped, because readers will report those blocks again.
"""


class ScrubQueue:
    """A queue of the names of blocks to verify against their digests.

    Args:
        names: the names of the blocks that the node has at startup.
        now_s: the current time.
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
        """Return the name of the next block to verify, or None if no block is due.

        ``all_names`` is called at the start of each round to list the stored blocks.
        """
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
