"""Holds records whose calls cannot connect, until it is known whether their node is the cause.

A record is held *before* its last call, so that another node can make that call. If a later call of
the same attempt succeeds, the node works, and the record continues. If all admitted records are
held, the scheduler decides whether they continue or move (``scheduling/jobs/connectivity.py``).

Without retries, records are held before their only call, after a series of connection errors. A
record never gets an additional call, because its function might have paid for something else.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from map_reduce.execution.failures import CallsMovedError
from map_reduce.messages.calls import HoldVerdict


class _Hold(NamedTuple):
    started: int  # the number of calls that the attempt had started when the record failed
    released: asyncio.Future[CallsMovedError | None]


class HeldCalls:
    """The held records of one attempt. Only :meth:`describe` may be called from other threads.

    Attributes:
        last_success: the sequence number of the latest call that has succeeded, or 0.
    """

    def __init__(self) -> None:
        self.last_success = 0
        self._holds: dict[int, _Hold] = {}  # by record number

    def describe(self, admitted: int) -> tuple[int, ...]:
        """Return the held records' numbers if the attempt has no other admitted records."""
        holds = self._holds.copy().items()
        numbers = tuple(number for number, hold in holds if not hold.released.done())
        return () if len(numbers) < admitted else numbers

    async def hold(self, number: int, started: int) -> CallsMovedError | None:
        """Wait until a record can continue. If it must move instead, return its new error."""
        if self.last_success > started:
            return None
        hold = _Hold(started, asyncio.get_running_loop().create_future())
        self._holds[number] = hold
        try:
            return await hold.released
        finally:
            del self._holds[number]

    def release(self, verdict: HoldVerdict | None, admitted: int) -> None:
        """Release the records that a later success or the scheduler's verdict has settled."""
        if not self._holds:
            return
        verdict = verdict or HoldVerdict()
        is_decided = bool(verdict.numbers) and verdict.numbers == self.describe(admitted)
        error = CallsMovedError(verdict.numbers) if is_decided and verdict.moves else None
        for hold in self._holds.values():
            if hold.released.done():
                continue
            if is_decided or self.last_success > hold.started:
                hold.released.set_result(error)
