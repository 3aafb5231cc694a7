"""Lets the calls of an attempt begin evenly, and only while its allowance holds."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

from map_reduce.messages.calls import Allowance

CHECK_S = 0.05
"""How soon a call that waits notices another allowance."""

CATCH_UP_S = 0.02
"""Calls that begin late are made up for by this much, so that high rates are reached."""


class Pacer:
    """Spaces the calls of one worker. It outlasts attempts, so a new one causes no burst."""

    def __init__(self) -> None:
        self._last_s: float | None = None  # when the last call was due
        self._queue = asyncio.Lock()  # it is fair

    async def await_turn(self, get_allowance: Callable[[], tuple[Allowance, float]]) -> None:
        """Wait until a call can begin. ``get_allowance`` also gives the time of its arrival."""
        async with self._queue:
            clock = asyncio.get_running_loop().time
            asked_s = clock()
            while True:
                allowance, arrived_s = get_allowance()
                now_s, due_s = clock(), self._due_s(allowance, asked_s)
                has_lease = time.monotonic() - arrived_s <= allowance.lease_s
                if has_lease and now_s >= due_s:
                    self._last_s = max(due_s, now_s - CATCH_UP_S)
                    return
                await asyncio.sleep(min(CHECK_S, due_s - now_s) if has_lease else CHECK_S)

    def _due_s(self, allowance: Allowance, asked_s: float) -> float:
        if allowance.rate_per_s <= 0:
            return math.inf
        if self._last_s is None:
            return asked_s + allowance.delay_s
        return self._last_s + 1 / allowance.rate_per_s
