"""Limits how many items are buffered in memory until their record is known to be good."""

from __future__ import annotations

from typing import Any

from map_reduce.execution.operations.chunk_size import estimate_bytes
from map_reduce.execution.shuffle.memory import choose_memory_probe

HELD_ITEMS_MAX = 1 << 16
HELD_BYTES_MAX = 32 << 20

UNMEASURED_CHECKS = 2
"""Number of initial checks that do not measure the process's memory. Most buffers need no more."""


class BufferLimit:
    """The size limit for one buffer of items.

    The size of some objects cannot be estimated, so the growth of the process is monitored too.

    Args:
        needed: the maximum number of pairs that the task needs, or None if it needs all of them.
    """

    def __init__(self, needed: int | None) -> None:
        self._items_max = min(HELD_ITEMS_MAX, needed or HELD_ITEMS_MAX)
        self._checks = 0
        self._first_bytes = 0

    def is_reached(self, length: int, last: Any) -> bool:
        """Return whether a buffer with ``length`` items, ending with ``last``, is full."""
        if length >= self._items_max or length * estimate_bytes(last) > HELD_BYTES_MAX:
            return True
        self._checks += 1
        if self._checks <= UNMEASURED_CHECKS:
            return False
        used_bytes = choose_memory_probe()()
        self._first_bytes = self._first_bytes or used_bytes
        return used_bytes - self._first_bytes > 2 * HELD_BYTES_MAX
