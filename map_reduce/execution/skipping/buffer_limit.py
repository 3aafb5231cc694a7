"""Decides how many items can wait in memory until their record is known to be good."""

from __future__ import annotations

from typing import Any

from map_reduce.execution.pipeline.fusion import estimate_bytes
from map_reduce.execution.shuffle.memory import choose_memory_probe

HELD_ITEMS_MAX = 1 << 16
HELD_BYTES_MAX = 32 << 20

UNMEASURED_CHECKS = 2
"""Most lists are complete after this many checks, which are not worth measuring the process."""


class HoldingLimit:
    """The limit for one list. Some objects hide their size, so it also watches the process.

    Args:
        needed: how many pairs the task needs at most; None: all.
    """

    def __init__(self, needed: int | None) -> None:
        self._items_max = min(HELD_ITEMS_MAX, needed or HELD_ITEMS_MAX)
        self._checks = 0
        self._first_bytes = 0

    def is_reached(self, length: int, last: Any) -> bool:
        """Whether a list of this length, with this last item, must not grow any more."""
        if length >= self._items_max or length * estimate_bytes(last) > HELD_BYTES_MAX:
            return True
        self._checks += 1
        if self._checks <= UNMEASURED_CHECKS:
            return False
        used_bytes = choose_memory_probe()()
        self._first_bytes = self._first_bytes or used_bytes
        return used_bytes - self._first_bytes > 2 * HELD_BYTES_MAX
