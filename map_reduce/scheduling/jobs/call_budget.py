"""Divides a stage's ``calls_max`` among its attempts (``docs/internals/calls.md``).

Each attempt gets a *total*: the most calls that it begins in its whole life. The master raises it
step by step. Two rules make the limit hard::

    calls that have begun  <=  charged  <=  reserved in the job's record  <=  calls_max

- An attempt is *charged* with its whole total, until it says how many calls it has begun. One that
  is lost never says that.
- Nothing is granted before the job's record *reserves* it. A new master is charged with all that
  is reserved, since it cannot know how much of it the earlier one has granted.
"""

from __future__ import annotations

import math

import msgspec

from map_reduce.errors import CallLimitError
from map_reduce.messages import AttemptId, CallLimits, CallStatus, Failure

STEP_CALLS_MIN, STEP_ROUNDS_MIN, STEPS = 50, 4, 16
"""These set how many calls an attempt is granted in advance, which is the most that its death can
waste. The attempts share ``1 / STEPS`` of the limit, or ``STEP_ROUNDS_MIN`` times the concurrency
if that is more, and each gets at least ``STEP_CALLS_MIN`` calls."""


class _Account(msgspec.Struct):
    """The calls of one attempt.

    Attributes:
        total: what it may begin; None if it is adopted and has not reported yet.
        held: the highest total that it can still obey.
        prepaid: the calls that it had begun under earlier masters.
    """

    total: int | None
    held: int = 0
    prepaid: int = 0
    status: CallStatus | None = None

    @property
    def has_begun(self) -> bool:
        return self.status is not None and bool(self.status.wanted or self.status.started)

    @property
    def is_starved(self) -> bool:
        """Whether a record waits for a call, and all that were granted have begun."""
        status = self.status
        return status is not None and bool(status.waiting) and status.started >= self.held

    @property
    def is_stuck(self) -> bool:
        """Whether it can neither get a further answer nor give calls back."""
        status = self.status
        if status is None or status.in_flight or status.started < self.held:
            return False
        return self.is_starved or not (self.has_begun and status.allowance.calls)


class CallBudget:
    """The calls that one stage can still begin.

    Attributes:
        charged: the most calls that can have begun, or can still begin without a new grant.
        reserved: the number in the job's record.
    """

    def __init__(self, limits: CallLimits) -> None:
        assert limits.calls_max is not None
        self.charged = self.reserved = 0
        self._limits = limits
        self._limit = limits.calls_max - limits.calls_spent
        self._accounts: dict[AttemptId, _Account] = {}
        self._requested = 0  # the highest reservation, also if it is not written yet
        self._step = STEP_CALLS_MIN
        self._has_losses = False

    @property
    def is_ready(self) -> bool:
        """Whether attempts should start. Before a reservation is written, they could not call."""
        return self.charged < self.reserved or self.reserved >= self._limit

    def take_over(self, reserved: int, adopted: list[AttemptId]) -> None:
        """Continue after another master, with these attempts of it."""
        self.charged = self.reserved = self._requested = reserved
        self._has_losses = bool(reserved)
        self._accounts = {attempt: _Account(None) for attempt in adopted}

    def plan_reservation(self, lanes: int) -> int | None:
        """Return a higher number for the job's record, if ``lanes`` attempts will need it soon."""
        shared = max(self._limit / STEPS, STEP_ROUNDS_MIN * self._limits.concurrency)
        self._step = max(STEP_CALLS_MIN, math.ceil(shared / lanes))
        ahead = lanes * self._step
        if self._requested >= min(self._limit, self.charged + ahead / 2):
            return None
        self._requested = min(self._limit, self.charged + ahead)
        return self._requested

    def begin(self, attempt: AttemptId, openings: int) -> int:
        """Return the first total of an attempt, as one of ``openings`` that start now."""
        account = self._accounts[attempt] = _Account(0)
        return self._grant(account, min(self._step, math.ceil(self._free / openings)))

    def note(self, attempt: AttemptId, status: CallStatus, *, is_current: bool) -> int:
        """Note an attempt's report, and return its total. ``is_current``: the report is made under
        the attempt's latest allowance."""
        account = self._accounts[attempt]
        if account.total is None:
            account.total = account.held = account.prepaid = status.started
        if is_current:
            self._hold(account, max(account.total, min(account.held, status.started)))
        if account.status is None or status.started >= account.status.started:
            account.status = status
        if not account.has_begun:
            # It can be waiting for the slot of an attempt that waits for these calls.
            if any(other.is_starved for other in self._accounts.values()):
                account.total = account.prepaid
            return account.total
        wanted = min(self._step, status.wanted - status.in_flight) if status.allowance.calls else 0
        unused = account.total - status.started
        if unused < wanted and unused <= self._step / 2:
            self._grant(account, min(status.started + wanted, account.held + self._free))
        return account.total

    def settle(self, attempt: AttemptId, started: int) -> None:
        """Charge an attempt that has ended with only the calls that it has begun."""
        account = self._accounts.pop(attempt)
        self._hold(account, max(account.prepaid, min(account.held, started)))

    def forget(self, attempt: AttemptId) -> None:
        """Note that an attempt is gone. Unless it was settled, it stays charged with its total."""
        self._has_losses |= self._accounts.pop(attempt, None) is not None

    def verdict(self) -> Failure | None:
        """Return the job's failure if a call is needed, none is left, and all have ended."""
        accounts = self._accounts.values()
        if self.charged < self._limit or not any(account.is_starved for account in accounts):
            return None
        if not all(account.is_stuck for account in accounts):
            return None
        text = f"{self._limits.step} needs more calls than calls_max={self._limits.calls_max:_}. "
        if self._has_losses:
            text += (
                "A worker or a node was lost, and all calls allotted to it count as made, so "
                "the actual number may be lower. "
            )
        if self._limits.cache_key:
            text += (
                "The answers so far are in the cache: run it again to resume, or raise calls_max"
            )
        else:
            text += (
                "Raise calls_max. With Options(cache=True) or --cache, the answers are kept, and "
                "each run resumes where the last one stopped"
            )
        return Failure(CallLimitError.__name__, text)

    @property
    def _free(self) -> int:
        return self.reserved - self.charged

    def _grant(self, account: _Account, total: int) -> int:
        account.total = total
        self._hold(account, max(account.held, total))
        return total

    def _hold(self, account: _Account, held: int) -> None:
        self.charged += held - account.held
        account.held = held
