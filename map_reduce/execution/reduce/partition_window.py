"""Lets a reduce task give the partitions that it has not begun to other workers.

No key is reduced twice by this, so it also suits functions that must be called only once.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator

from map_reduce.messages.work import Rest

SPLIT_REDUCE_S_MIN = 0.2
"""Keys that take less time together are not worth several tasks."""

JUDGED_AFTER_S = 0.05
"""The first partition also pays for imports, and hundreds of others are judged by it."""


class PartitionWindow:
    """The partitions of an attempt. Its reducing thread iterates, and its watcher gives back.

    Args:
        filled: the partitions that have keys, in order.
        last: the partition before which the attempt ends.
    """

    def __init__(self, filled: list[int], last: int, *, is_divisible: bool = False) -> None:
        self.is_divisible = is_divisible
        self.last = last
        self._filled = filled
        self._begun = 0
        self._start_s = 0.0
        self._lock = threading.Lock()

    def __iter__(self) -> Iterator[int]:
        """Yield the partitions that are kept, for a first or later pass."""
        with self._lock:
            self._begun = 0
            self._start_s = time.monotonic()
        return iter(self._begin_next, None)

    def _begin_next(self) -> int | None:
        with self._lock:
            if not self.left:
                return None
            self._begun += 1
            return self._filled[self._begun - 1]

    @property
    def left(self) -> int:
        """How many partitions have not begun."""
        return len(self._filled) - self._begun

    def give_back(self, now_s: float) -> Rest | None:
        """Give back the partitions that have not begun, if the task proves long."""
        with self._lock:
            spent_s = now_s - self._start_s
            if not (self.is_divisible and self._begun and self.left) or spent_s < JUDGED_AFTER_S:
                return None
            each_s = spent_s / self._begun
            # The time so far counts too, or many quick keys would hide a few slow ones after them.
            if each_s * len(self._filled) < SPLIT_REDUCE_S_MIN:
                return None
            rest = Rest(self._filled[self._begun], self.last, 0, each_s, 0.0)
            del self._filled[self._begun :]
            self.last = rest.first
            return rest
