"""Holds records whose calls cannot connect, until it is known whether their node is the cause.

A record is held *before* its last call, so that another node can make that call. If a later call of
the same attempt succeeds, the node works, and the record continues. If all admitted records are
held, the scheduler decides whether they continue or move (``scheduling/jobs/connectivity.py``).

Without retries, records are held before their only call, after a series of connection errors. A
record never gets an additional call, because its function might have paid for something else.

Holding is slow, and useless if an address is dead. So a worker learns from each series of errors
that turns out to be harmless, and from then on holds records only in a longer series. The price is
that it loses that many records if its node is disconnected later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.execution.calls.outcomes import RecordCall, is_final
from map_reduce.execution.diagnostics.error_causes import is_connection_error
from map_reduce.execution.failures import CallsMovedError
from map_reduce.messages.calls import (
    INITIAL_ERRORS_MAX,
    NO_VERDICT,
    RESERVED_PROBES,
    CallStatus,
    HoldVerdict,
)

TOLERANCE_FACTOR = 4
"""Maximum ratio of the series of errors that a worker tolerates to its longest harmless one."""

RARE_FRACTION = 0.1
"""Dead addresses are rare if a worker has had at most this many per successful call."""

PROBE_DELAY_S_MAX = 5.0
"""Maximum time that a probe waits for a success on another node."""


class ErrorSeries:
    """A worker's records that could not connect, and after which no successful call has started.

    It outlives an attempt.

    Attributes:
        length: the number of these records.
        total: the number of records in all of the worker's series.
        first_round: the scheduler's round in which the first of them failed, or a later one.
        longest: the length of the longest series that has turned out to be harmless.
        successes: the number of the worker's successful calls.
        has_paused: whether the worker has waited for a decision of the scheduler.
    """

    def __init__(self) -> None:
        self.length = 0
        self.total = 0
        self.first_round = 0
        self.longest = 0
        self.successes = 0
        self.has_paused = False

    @property
    def tolerated(self) -> int:
        """The length up to which no record is held."""
        harmless = max(1, self.total - self.length)
        if 0 < RARE_FRACTION * self.successes < harmless:
            return TOLERANCE_FACTOR * self.longest
        # Rare holds cost little, unless each of them waits for the scheduler.
        least = min(self.longest, 1) if self.has_paused else 0
        return max(least, TOLERANCE_FACTOR * (self.longest - 1))

    def extend(self, round_: int) -> None:
        """Count a record that could not connect."""
        if not self.length:
            self.first_round = round_
        self.length += 1
        self.total += 1

    def shorten(self, total: int, round_: int, limit: int) -> None:
        """Remove the records that failed before a successful call, which started at ``total``."""
        harmless = self.length - (self.total - total)
        if harmless > 0:
            self.tolerate(harmless, limit)
            self.length -= harmless
            self.first_round = round_

    def tolerate(self, length: int, limit: int) -> None:
        """Learn from a harmless series. ``limit`` is the length after which records were held."""
        # An outage fails all concurrent calls, which says nothing about dead addresses.
        self.longest = max(self.longest, min(length, limit + 1))


class CallStamp(NamedTuple):
    """When a call started.

    Attributes:
        number: the call's sequence number in its attempt.
        round: the scheduler's round.
        errors: the value of ``ErrorSeries.total``.
    """

    number: int
    round: int
    errors: int


class _Hold(NamedTuple):
    started: int  # the number of calls that the attempt had started when the record failed
    released: asyncio.Future[CallsMovedError | None]


class HeldCalls:
    """The held records of one attempt.

    Only :meth:`describe` and :meth:`add_to` may be called from other threads.

    Args:
        verdict: the verdict in the attempt's first quota.
        wake: called when a record is held.
        calls_max: the maximum number of calls per record.
        skips: whether the job continues after a record has failed.

    Attributes:
        can_move: whether another node can take the attempt's records.
        last_success: the sequence number of the latest call that has succeeded, or 0.
    """

    def __init__(
        self,
        series: ErrorSeries,
        verdict: HoldVerdict | None,
        wake: Callable[[], None],
        *,
        calls_max: int,
        can_move: bool,
        skips: bool,
    ) -> None:
        self.can_move = can_move
        self.last_success = 0
        self._series = series
        self._verdict = verdict or NO_VERDICT
        self._wake = wake
        self._calls_max = calls_max
        self._has_retry = calls_max > 1
        self._skips = skips
        self._success_round = 0
        self._error_round = 0
        self._holds: dict[int, _Hold] = {}  # by record number
        self._delay_has_ended = asyncio.Event()

    def describe(self, admitted: int) -> tuple[int, ...]:
        """Return the held records' numbers if the attempt has no other admitted records."""
        holds = self._holds.copy().items()
        numbers = tuple(number for number, hold in holds if not hold.released.done())
        return () if len(numbers) < admitted else numbers

    def add_to(self, status: CallStatus) -> CallStatus:
        """Return ``status`` with the held records, and with the evidence about the node."""
        return replace(
            status,
            held=self.describe(status.admitted),
            last_success=self.last_success,
            has_retry=self._has_retry,
            success_round=self._success_round,
            error_round=self._error_round,
            series_round=self._series.first_round if self._series.length else self._verdict.round,
        )

    def stamp(self, number: int) -> CallStamp:
        """Return the stamp of a call that is starting now."""
        return CallStamp(number, self._verdict.round, self._series.total)

    def record_call(self, stamp: CallStamp, error: BaseException | None) -> None:
        """Record the outcome of a call."""
        series = self._series
        if error is None:
            self._success_round = max(self._success_round, stamp.round)
            self.last_success = max(self.last_success, stamp.number)
            series.successes += 1
            if series.length:
                series.shorten(stamp.errors, self._verdict.round, self._series_max)
        elif _is_disconnected(error):
            self._error_round = max(self._error_round, stamp.round)
            if not self._has_retry:
                series.extend(self._verdict.round)

    async def hold_before_first_call(self, call: RecordCall) -> bool:
        """Hold a record without retries if its node is in doubt. Return whether it moves."""
        # The delay of another node's probe can depend on a moved record.
        if self._verdict.delays_calls and not call.is_moved:
            await self._delay_probe()
        if self._has_retry or not self._is_in_doubt:
            return False
        return await self._hold(call, 0)

    async def hold_before_retry(self, call: RecordCall, failures: int, started: int) -> bool:
        """Hold a record that could not connect and has one call left. Return whether it moves.

        Args:
            started: the number of calls that the attempt had started when the record failed.
        """
        if failures + 1 != self._calls_max or not _is_disconnected(call.error):
            return False
        if self.last_success > started:
            return False
        # A last call that could fail the job is always worth the wait.
        needs_hold = self._is_in_doubt or not self._skips
        self._series.extend(self._verdict.round)
        return needs_hold and await self._hold(call, started)

    def release(self, verdict: HoldVerdict | None, admitted: int) -> None:
        """Release the records that a later success or the scheduler's verdict has settled."""
        self._verdict = verdict = verdict or NO_VERDICT
        if not verdict.delays_calls:
            self._delay_has_ended.set()
        is_news = verdict.has_dead_addresses and not self._series.longest
        if is_news:
            self._series.tolerate(1, 0)
        if not self._holds:
            return
        waiting = [hold for hold in self._holds.values() if not hold.released.done()]
        error = None
        is_decided = bool(verdict.numbers) and verdict.numbers == self.describe(admitted)
        self._series.has_paused |= is_decided
        if not is_decided:
            is_tolerated = is_news and self._skips and not self._is_in_doubt
            settled = waiting if is_tolerated else [*filter(self._is_cleared, waiting)]
        elif verdict.probes:
            settled = waiting[:1]
        elif verdict.moves:
            settled = waiting
            error = CallsMovedError(verdict.numbers)
        else:
            settled = waiting
            self._series.tolerate(self._series.length, self._series_max)
        for hold in settled:
            hold.released.set_result(error)

    @property
    def _series_max(self) -> int:
        """The length of a series of errors after which records are held."""
        initial = 0 if self._has_retry else INITIAL_ERRORS_MAX - RESERVED_PROBES
        return max(initial, self._series.tolerated)

    @property
    def _is_in_doubt(self) -> bool:
        """Whether the node is too likely to be disconnected to risk a record's last call."""
        return self._verdict.is_distrusted or self._series.length >= self._series_max

    def _is_cleared(self, hold: _Hold) -> bool:
        """Return whether a success has shown that a held record can continue."""
        return self.last_success > hold.started if self._has_retry else not self._is_in_doubt

    async def _delay_probe(self) -> None:
        """Wait until an error would be evidence against the node."""
        self._delay_has_ended.clear()
        # An early probe only wastes its failed calls.
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._delay_has_ended.wait(), PROBE_DELAY_S_MAX)

    async def _hold(self, call: RecordCall, started: int) -> bool:
        """Wait until a record can continue or must move, and return whether it moves."""
        if not self.can_move:
            return False
        hold = _Hold(started, asyncio.get_running_loop().create_future())
        self._holds[call.number] = hold
        self._wake()
        try:
            error = await hold.released
        finally:
            del self._holds[call.number]
        # Another record's outcome can have ruled out a move in the meantime.
        if error is None or not self.can_move:
            return False
        call.conclude(None, error)
        return True


def _is_disconnected(error: BaseException | None) -> bool:
    return error is not None and is_connection_error(error) and is_final(error)
