"""Adapts a step's call rate to what an overloaded service accepts.

The calls of all attempts are counted in *rounds*. A *rejection* is a response with status 429.

- After a round with many rejections, the rate is lowered to less than what the service accepted.
  This lets the service's quota refill, so that even an expensive item gets through.
- After any other round, the rate rises by a growing step, until it no longer throttles any calls.
- If lowering the rate does not stop the rejections, they have another cause, and throttling is
  suspended for a while.

See ``docs/decisions/0071-adaptive-request-rate.md`` for the rationale.
"""

from __future__ import annotations

import math
from collections import Counter

from map_reduce.messages import CallStatus

ROUND_S_MIN = 1.0
ROUND_S_MAX = 5.0
ROUND_CALLS = 10
"""Number of calls that completes a measurement round, once ``ROUND_S_MIN`` has passed."""

CUT = 0.8
FIRST_RISE = 0.03
RISE_GROWTH = 1.5

FUTILE_DECREASES_MAX = 6
SUSPENSION_S = 60.0


class AdaptiveRate:
    """The adaptive rate limit of one step.

    Attributes:
        per_s: maximum number of calls to start per second. Infinite unless the service is
            overloaded.
    """

    def __init__(self) -> None:
        self.per_s = math.inf
        self._counts: Counter[str] = Counter()  # calls in the current round
        self._began_s: float | None = None
        self._rise = FIRST_RISE
        # Number of recent rate reductions. Each full round without a rejection subtracts one.
        self._decreases = 0.0
        self._suspended_until_s = -math.inf

    def record_status(self, before: CallStatus, status: CallStatus, now_s: float) -> bool:
        """Count the calls between two reports of an attempt. Return whether a round finished."""
        counts = self._counts
        for name in ("started", "retried", "refused", "refused_retries"):
            counts[name] += getattr(status, name) - getattr(before, name)
        if self._began_s is None or (not counts["started"] and math.isinf(self.per_s)):
            # Start the round with the first call, since worker startup time says nothing about the
            # service.
            self._began_s = now_s
        round_s = now_s - self._began_s
        if round_s < (ROUND_S_MIN if counts["started"] >= ROUND_CALLS else ROUND_S_MAX):
            return False
        if now_s >= self._suspended_until_s:
            self._adjust_rate(round_s, **counts)
        if self._decreases >= FUTILE_DECREASES_MAX:
            self.per_s = math.inf
            self._decreases = 0
            self._suspended_until_s = now_s + SUSPENSION_S
        counts.clear()
        self._began_s = now_s
        return True

    def _adjust_rate(
        self, round_s: float, started: int, retried: int, refused: int, refused_retries: int
    ) -> None:
        # Retries are also checked separately, since a token limit can repeatedly reject a few long
        # prompts while all others succeed.
        # The first reduction requires more rejections than could occur by chance.
        if math.isinf(self.per_s):
            is_busy = refused > 0.25 * started + 3 or refused_retries > 0.33 * retried + 2
        else:
            is_busy = refused > 0.15 * started + 1 or refused_retries > 0.25 * retried
        all_retries_pass = retried >= ROUND_CALLS and not refused_retries
        if is_busy and not all_retries_pass:
            # If most calls are rejected, the rate may still be far too high and need several more
            # reductions. Count this reduction as only half.
            self._decreases += 0.5 if started / 2 < refused < started else 1
            self._rise = FIRST_RISE
            # If the service rejects every call, there is no accepted rate to adapt to.
            if (accepted := started - refused) > 0:
                self.per_s = CUT * min(self.per_s, accepted / round_s)
            return
        if not refused and started >= ROUND_CALLS:
            self._decreases = max(0, self._decreases - 1)
            # Add a constant too, since a low rate would take long to recover by percentages alone.
            self.per_s += 1 / round_s
        self.per_s *= 1 + self._rise
        self._rise *= RISE_GROWTH
        # Stop throttling once the rate has grown about fortyfold since the last reduction.
        if self._rise > 2:
            self.per_s = math.inf
