"""Spaces an attempt's calls evenly, and lets them start only while the attempt's quota is valid."""

from __future__ import annotations

import asyncio
import heapq
import math
import time
from collections.abc import Callable

from map_reduce.execution.calls.held_calls import ErrorSeries
from map_reduce.messages.calls import Allowance

CHECK_S = 0.05
"""Interval at which a waiting call checks for a new quota."""

CATCH_UP_S = 0.02
"""Maximum delay behind schedule that later calls can make up for by starting sooner.

Without this catch-up, high call rates could not be reached.
"""

TURNS_MAX = 4


class Pacer:
    """Limits the rate of a worker's calls.

    It is kept between attempts, so that a new attempt does not start with a burst of calls.

    Attributes:
        errors: the worker's current series of connection errors.
    """

    def __init__(self) -> None:
        self.errors = ErrorSeries()
        # The time at which the last call was due.
        self._last_s: float | None = None
        # An asyncio lock is fair, so it serves as a FIFO queue for the waiting calls.
        self._queue = asyncio.Lock()

    async def await_turn(self, get_allowance: Callable[[], tuple[Allowance, float]]) -> None:
        """Wait until a call can start. ``get_allowance`` returns the quota and its timestamp."""
        async with self._queue:
            clock = asyncio.get_running_loop().time
            requested_s = clock()
            while True:
                quota, received_s = get_allowance()
                now_s = clock()
                due_s = self._due_s(quota, requested_s)
                has_lease = time.monotonic() - received_s <= quota.lease_s
                if has_lease and now_s >= due_s:
                    self._last_s = max(due_s, now_s - CATCH_UP_S)
                    return
                await asyncio.sleep(min(CHECK_S, due_s - now_s) if has_lease else CHECK_S)

    def _due_s(self, quota: Allowance, requested_s: float) -> float:
        if quota.rate_per_s <= 0:
            return math.inf
        if self._last_s is None:
            return requested_s + quota.delay_s
        return self._last_s + 1 / quota.rate_per_s


class PacedQueue:
    """Delays an attempt's calls while their service is throttling, and releases the oldest first.

    The queue earns *turns* over time, and each call costs at least one turn.

    Args:
        credit: the initial fraction of a turn, from 0 to 1. Attempts start with different
            fractions, so that their calls are staggered.
    """

    def __init__(self, credit: float) -> None:
        self._credit = credit
        self._waiting: list[tuple[int, int, Callable[[], None]]] = []

    def add(self, number: int, failures: int, release: Callable[[], None]) -> None:
        """Queue the call for record ``number``.

        A call that has failed repeatedly is probably expensive, so it waits for several turns,
        during which the service's quota refills.
        """
        heapq.heappush(self._waiting, (number, min(failures, TURNS_MAX) or 1, release))

    def advance(self, turns: float) -> None:
        """Add ``turns`` to the credit, and release as many waiting calls as the credit allows.

        Unused turns expire when no call is waiting.
        """
        # Without a rate limit, `turns` is infinite or NaN. It must be the second argument of min(),
        # which then returns the first argument in both cases.
        self._credit += min(TURNS_MAX * len(self._waiting), turns)
        while self._waiting and self._credit >= self._waiting[0][1]:
            _, needed, release = heapq.heappop(self._waiting)
            self._credit -= needed
            release()
        if not self._waiting:
            self._credit %= 1
