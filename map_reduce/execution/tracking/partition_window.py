"""Lets a reduce task release its unstarted partitions to other workers.

No key is ever reduced twice, so this is also safe for functions that must be called only once.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator

from map_reduce.messages.work import Rest

SPLIT_REDUCE_S_MIN = 0.2
"""Minimum estimated duration of a reduce task for which splitting it is worthwhile."""

ESTIMATE_AFTER_S = 0.05
"""Minimum running time before a reduce task's speed is estimated.

The first partition includes the time for imports, which would distort the estimate for the others.
"""


class PartitionWindow:
    """The partitions that a reduce attempt is responsible for.

    The reducing thread iterates over the partitions, and the watcher thread can release unstarted
    ones.

    Args:
        filled: the non-empty partitions, in order.
        last: the exclusive end of the attempt's range of partitions.
        is_divisible: whether a slow task releases partitions even if no slot is idle.
        can_share: returns whether idle slots can take partitions without changing any result.
    """

    def __init__(
        self,
        filled: list[int],
        last: int,
        *,
        is_divisible: bool = False,
        can_share: Callable[[], bool] = bool,
    ) -> None:
        self._can_share = can_share
        self.is_divisible = is_divisible
        self.last = last
        self._filled = filled
        self._started = 0
        self._start_s = 0.0
        self._lock = threading.Lock()

    def __iter__(self) -> Iterator[int]:
        """Start a new pass, and iterate over the partitions that have not been released."""
        with self._lock:
            self._started = 0
            self._start_s = time.monotonic()
        return iter(self._start_next, None)

    def _start_next(self) -> int | None:
        with self._lock:
            if not self.left:
                return None
            self._started += 1
            return self._filled[self._started - 1]

    @property
    def left(self) -> int:
        """The number of partitions that have not been started."""
        return len(self._filled) - self._started

    def release(self, now_s: float, *, has_idle_slots: bool = False) -> Rest | None:
        """Release the unstarted partitions of a slow task, so that other workers can reduce them.

        Returns the released partitions, or None if the task keeps them.
        """
        with self._lock:
            spent_s = now_s - self._start_s
            if not (self._started and self.left) or spent_s < ESTIMATE_AFTER_S:
                return None
            each_s = spent_s / self._started
            # Include the finished partitions in the estimate. Otherwise many fast keys would hide a
            # few slow keys that follow them.
            if each_s * len(self._filled) < SPLIT_REDUCE_S_MIN:
                return None
            # This check comes last, because it can take milliseconds.
            if not (self.is_divisible or (has_idle_slots and self._can_share())):
                return None
            rest = Rest(self._filled[self._started], self.last, 0, each_s, 0.0)
            del self._filled[self._started :]
            self.last = rest.first
            return rest
