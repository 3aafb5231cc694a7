"""Fails a job whose calls all fail, so that it does not skip its entire input.

Each attempt reports its :class:`FailureStreak` in heartbeats and with its output. The job's streak
is the total number of failures since the last success of any attempt. An attempt whose own streak
is too long fails the job immediately, without waiting for its next heartbeat.
"""

from __future__ import annotations

from msgspec.structs import replace

from map_reduce.errors import BadRecordsError
from map_reduce.messages import AttemptId, Failure
from map_reduce.messages.calls import FailureStreak

_NO_STREAK = FailureStreak()


class CircuitBreaker:
    """Counts consecutive permanently failed records across all attempts of a stage."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._running: dict[AttemptId, FailureStreak] = {}
        self._total = _NO_STREAK
        self._since_s = self._latest_s = 0.0

    def record(self, attempt: AttemptId, streak: FailureStreak, now_s: float) -> None:
        """Record an attempt's failure streak, unless the report is outdated."""
        known = self._running.get(attempt, _NO_STREAK)
        if (streak.successes, streak.failures) <= (known.successes, known.failures):
            return
        self._running[attempt] = streak
        if streak.successes > known.successes:
            self._total = known = _NO_STREAK
        if not self._total.failures:
            self._since_s = now_s
        self._latest_s = now_s
        self._total = replace(
            streak,
            failures=self._total.failures + streak.failures - known.failures,
            outages=self._total.outages + streak.outages - known.outages,
        )

    def retract(self, attempt: AttemptId) -> None:
        """Stop counting an attempt's failures, because its successor will report them again."""
        known = self._running.pop(attempt, _NO_STREAK)
        self._total = replace(
            self._total,
            failures=max(0, self._total.failures - known.failures),
            outages=max(0, self._total.outages - known.outages),
        )

    def forget(self, attempt: AttemptId) -> None:
        """Stop tracking a finished attempt. Its failures still count."""
        self._running.pop(attempt, None)

    def verdict(self) -> Failure | None:
        """Return the job's failure if too many calls have failed, and no attempt is succeeding."""
        if not self._total.is_too_long(self._concurrency, self._latest_s - self._since_s):
            return None
        if any(not streak.failures for streak in self._running.values()):
            return None
        return Failure(BadRecordsError.__name__, self._total.describe())
