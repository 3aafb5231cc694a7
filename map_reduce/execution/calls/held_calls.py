"""Holds records whose calls cannot connect, until it is known whether their node is the cause.

A record is held before its last call, so that another node can make that call. Without retries, it
is held after its only call. If a later call of the same attempt succeeds, the node works, and the
record continues. If all admitted records are held, the scheduler decides whether they continue or
move to another node (``scheduling/jobs/connectivity.py``).
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from map_reduce.execution.failures import CallsMovedError
from map_reduce.messages.calls import HeldRecords, HoldVerdict

SPARE_RECORDS_MAX = 8
"""Maximum number of records admitted beyond the quota, in place of held ones without retries."""


class _Hold(NamedTuple):
    started: int  # the number of calls that the attempt had started when the record failed
    has_retry: bool
    released: asyncio.Future[CallsMovedError | None]


class HeldCalls:
    """The held records of one attempt. Only :meth:`describe` may be called from other threads.

    Attributes:
        last_success: the sequence number of the latest call that has succeeded, or 0.
    """

    def __init__(self) -> None:
        self.last_success = 0
        self._holds: dict[int, _Hold] = {}  # by record number

    def count_spare_records(self) -> int:
        """Return how many held records can lend their quota, as they will make no more calls."""
        return sum(not hold.has_retry for hold in [*self._holds.values()])

    def describe(self, admitted: int) -> HeldRecords:
        """Return the held records if the attempt has no other admitted records."""
        holds = {
            number: hold for number, hold in self._holds.copy().items() if not hold.released.done()
        }
        if len(holds) < admitted:
            return HeldRecords()
        return HeldRecords(tuple(holds), any(hold.has_retry for hold in holds.values()))

    async def hold(self, number: int, started: int, *, has_retry: bool) -> CallsMovedError | None:
        """Wait until a record can continue. If it must move instead, return its new error."""
        if self.last_success > started:
            return None
        hold = _Hold(started, has_retry, asyncio.get_running_loop().create_future())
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
        is_decided = bool(verdict.numbers) and verdict.numbers == self.describe(admitted).numbers
        error = CallsMovedError(verdict.numbers) if is_decided and verdict.moves else None
        for hold in self._holds.values():
            if (is_decided or self.last_success > hold.started) and not hold.released.done():
                hold.released.set_result(error)
