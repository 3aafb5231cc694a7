"""Divides a stage's ``calls_max`` among its attempts (``docs/internals/calls.md``).

Each attempt is granted a *total*: the maximum number of calls that it can start in its lifetime.
The master raises the total in steps. Two rules make ``calls_max`` a hard limit::

    calls started  <=  charged  <=  reserved in the job's record  <=  calls_max

- An attempt is *charged* for its entire total until it reports how many calls it actually started.
  A lost attempt never does.
- Calls are granted only after they are *reserved* in the job's record. A new master is charged for
  the entire reservation, since it cannot know how much of it the previous master granted.
"""

from __future__ import annotations

import math

import msgspec

from map_reduce.errors import CallLimitError
from map_reduce.messages import AttemptId, CallLimits, CallStatus, Failure

STEP_CALLS_MIN, STEP_ROUNDS_MIN, STEPS = 50, 4, 16
"""Parameters for the number of calls that an attempt is granted in advance.

That number bounds the calls that are wasted if the attempt dies. The attempts share ``1 / STEPS``
of the limit, or ``STEP_ROUNDS_MIN`` times the concurrency if that is larger, and each gets at least
``STEP_CALLS_MIN`` calls.
"""


class _Account(msgspec.Struct):
    """The call budget of one attempt.

    Attributes:
        total: how many calls it can start. None if it was adopted and has not reported yet.
        held: the highest total that it might still be using.
        prepaid: how many calls it started under earlier masters.
    """

    total: int | None
    held: int = 0
    prepaid: int = 0
    status: CallStatus | None = None

    @property
    def has_started(self) -> bool:
        return self.status is not None and bool(self.status.wanted or self.status.started)

    @property
    def is_starved(self) -> bool:
        """Whether a record is waiting for a call, but all granted calls have been used."""
        status = self.status
        return status is not None and bool(status.waiting) and status.started >= self.held

    @property
    def is_stuck(self) -> bool:
        """Whether the attempt has used its whole budget, and cannot make progress without more."""
        status = self.status
        if status is None or status.in_flight or status.started < self.held:
            return False
        return self.is_starved or not (self.has_started and status.allowance.calls)


class CallBudget:
    """Enforces ``calls_max`` across the attempts of one stage.

    Attributes:
        charged: upper bound on the calls that have started, or can start without a new grant.
        reserved: the number of calls that are reserved in the job's record.
    """

    def __init__(self, limits: CallLimits) -> None:
        assert limits.calls_max is not None
        self.charged = self.reserved = 0
        self._limits = limits
        self._limit = limits.calls_max - limits.calls_spent
        self._accounts: dict[AttemptId, _Account] = {}
        # The highest reservation requested so far, even if it has not been written yet.
        self._requested = 0
        self._step = STEP_CALLS_MIN
        self._has_losses = False

    @property
    def is_ready(self) -> bool:
        """Whether new attempts should start.

        Attempts cannot make calls until a reservation for those calls has been written.
        """
        return self.charged < self.reserved or self.reserved >= self._limit

    def has_spare_calls(self, records: int | None) -> bool:
        """Return False if the limit allows exactly one call for each record."""
        return self._limit != records

    def take_over(self, reserved: int, adopted: list[AttemptId]) -> None:
        """Resume from a previous master's reservation, and adopt its running attempts."""
        self.charged = self.reserved = self._requested = reserved
        self._has_losses = bool(reserved)
        self._accounts = {attempt: _Account(None) for attempt in adopted}

    def plan_reservation(self, lanes: int) -> int | None:
        """Return a new, larger number of calls to reserve, or None if the reservation suffices.

        ``lanes`` is the number of concurrent attempts.
        """
        shared = max(self._limit / STEPS, STEP_ROUNDS_MIN * self._limits.concurrency)
        self._step = max(STEP_CALLS_MIN, math.ceil(shared / lanes))
        ahead = lanes * self._step
        if self._requested >= min(self._limit, self.charged + ahead / 2):
            return None
        self._requested = min(self._limit, self.charged + ahead)
        return self._requested

    def start_attempt(self, attempt: AttemptId, openings: int) -> int:
        """Register a new attempt, and return the number of calls that it is initially granted.

        ``openings`` is the number of attempts that are starting now and share the free budget.
        """
        account = self._accounts[attempt] = _Account(0)
        return self._grant(account, min(self._step, math.ceil(self._free / openings)))

    def record_status(self, attempt: AttemptId, status: CallStatus, *, is_current: bool) -> int:
        """Process an attempt's status report, and return its new total.

        ``is_current`` is set if the attempt had received its latest quota when it sent the report.
        """
        account = self._accounts[attempt]
        if account.total is None:
            account.total = account.held = account.prepaid = status.started
        if is_current:
            self._set_held_calls(account, max(account.total, min(account.held, status.started)))
        if account.status is None or status.started >= account.status.started:
            account.status = status
        if not account.has_started:
            # Revoke the grant, since this attempt may be queued behind an attempt that needs these
            # calls to finish.
            if any(other.is_starved for other in self._accounts.values()):
                account.total = account.prepaid
            return account.total
        wanted = min(self._step, status.wanted - status.in_flight) if status.allowance.calls else 0
        unused = account.total - status.started
        if unused < wanted and unused <= self._step / 2:
            self._grant(account, min(status.started + wanted, account.held + self._free))
        return account.total

    def settle(self, attempt: AttemptId, started: int) -> None:
        """Charge a finished attempt only for the calls that it actually started."""
        account = self._accounts.pop(attempt)
        self._set_held_calls(account, max(account.prepaid, min(account.held, started)))

    def forget(self, attempt: AttemptId) -> None:
        """Remove an attempt. Unless it was settled, its entire total remains charged."""
        self._has_losses |= self._accounts.pop(attempt, None) is not None

    def verdict(self) -> Failure | None:
        """Return a failure if more calls are needed, none remain, and none are in flight."""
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
                "The results so far are in the cache: run it again to resume, or raise calls_max"
            )
        else:
            text += (
                "Raise calls_max. With Options(cache=True) or --cache, the results are kept, and "
                "each run resumes where the last one stopped"
            )
        return Failure(CallLimitError.__name__, text)

    @property
    def _free(self) -> int:
        return self.reserved - self.charged

    def _grant(self, account: _Account, total: int) -> int:
        account.total = total
        self._set_held_calls(account, max(account.held, total))
        return total

    def _set_held_calls(self, account: _Account, held: int) -> None:
        self.charged += held - account.held
        account.held = held
