"""Lets the calls of an attempt begin evenly, and only while its allowance holds."""

from __future__ import annotations

import asyncio
import heapq
import math
import time
from collections.abc import Callable

from map_reduce.messages.calls import Allowance

CHECK_S = 0.05
"""How soon a call that waits notices another allowance."""

CATCH_UP_S = 0.02
"""Calls that begin late are made up for by this much, so that high rates are reached."""

TURNS_MAX = 4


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
                now_s = clock()
                due_s = self._due_s(allowance, asked_s)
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


class PacedQueue:
    """Holds the calls of one attempt while their service is busy, and releases the oldest first.

    Args:
        credit: the part of a turn that it has earned, from 0 to 1. Attempts begin with different
            parts, so that their calls do not come together.
    """

    def __init__(self, credit: float) -> None:
        self._credit = credit
        self._waiting: list[tuple[int, int, Callable[[], None]]] = []

    def add(self, number: int, failures: int, release: Callable[[], None]) -> None:
        """Hold the call for the record with this number. One that has failed often is probably
        costly, so it waits for several turns, in which the service's quota fills up."""
        heapq.heappush(self._waiting, (number, min(failures, TURNS_MAX) or 1, release))

    def advance(self, turns: float) -> None:
        """Release the calls that have had their turns. Unused turns are not saved for a burst."""
        # Without a pace, turns are infinite or NaN. In this order, min() ignores both.
        self._credit += min(TURNS_MAX * len(self._waiting), turns)
        while self._waiting and self._credit >= self._waiting[0][1]:
            _, needed, release = heapq.heappop(self._waiting)
            self._credit -= needed
            release()
        if not self._waiting:
            self._credit %= 1
