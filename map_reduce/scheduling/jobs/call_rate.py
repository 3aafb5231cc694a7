"""Finds the pace at which a busy service accepts the calls of a step.

The calls of all attempts are counted in *rounds*. A *refusal* is a call that got the status 429.

- After a round with many refusals, the pace is cut to less than what the service has accepted. Its
  quota then fills up, so that even a costly item fits.
- After any other round, the pace rises by a growing step, until it no longer holds calls back.
- If the cuts do not end the refusals, these have another cause, and the pace is lifted for a while.

``docs/decisions/0071-a-busy-service-sets-the-pace.md`` has the reasons.
"""

from __future__ import annotations

import math
from collections import Counter

from map_reduce.messages import CallStatus

ROUND_S_MIN = 1.0
ROUND_S_MAX = 5.0
ROUND_CALLS = 10
"""Between these two times, a round ends when it has this many calls."""

CUT = 0.8
FIRST_RISE = 0.03
RISE_GROWTH = 1.5

FUTILE_CUTS = 6
LIFTED_S = 60.0


class CallPace:
    """The pace of one step.

    Attributes:
        per_s: how many calls can begin in a second; infinite unless the service is busy.
    """

    def __init__(self) -> None:
        self.per_s = math.inf
        self._counts: Counter[str] = Counter()  # of the current round
        self._began_s: float | None = None
        self._rise = FIRST_RISE
        self._cuts = 0.0  # each full round without a refusal takes one off
        self._lifted_until_s = -math.inf

    def note(self, before: CallStatus, status: CallStatus, now_s: float) -> bool:
        """Count the calls between two reports of an attempt. Returns whether a round has ended."""
        counts = self._counts
        for name in ("started", "retried", "refused", "refused_retries"):
            counts[name] += getattr(status, name) - getattr(before, name)
        if self._began_s is None or (not counts["started"] and math.isinf(self.per_s)):
            self._began_s = now_s  # the time in which workers start says nothing about the service
        round_s = now_s - self._began_s
        if round_s < (ROUND_S_MIN if counts["started"] >= ROUND_CALLS else ROUND_S_MAX):
            return False
        if now_s >= self._lifted_until_s:
            self._adjust(round_s, **counts)
        if self._cuts >= FUTILE_CUTS:
            self.per_s = math.inf
            self._cuts = 0
            self._lifted_until_s = now_s + LIFTED_S
        counts.clear()
        self._began_s = now_s
        return True

    def _adjust(
        self, round_s: float, started: int, retried: int, refused: int, refused_retries: int
    ) -> None:
        # Retries are also watched alone, since a limit on tokens can refuse a few long texts again
        # and again, while all others pass.
        if math.isinf(self.per_s):  # the first cut needs more refusals than chance would give
            is_busy = refused > 0.25 * started + 3 or refused_retries > 0.33 * retried + 2
        else:
            is_busy = refused > 0.15 * started + 1 or refused_retries > 0.25 * retried
        all_retries_pass = retried >= ROUND_CALLS and not refused_retries
        if is_busy and not all_retries_pass:
            # If only a few calls pass, the pace can still be far too high, and needs more cuts.
            self._cuts += 0.5 if started / 2 < refused < started else 1
            self._rise = FIRST_RISE
            # A service that refuses everything shows no pace.
            if (accepted := started - refused) > 0:
                self.per_s = CUT * min(self.per_s, accepted / round_s)
            return
        if not refused and started >= ROUND_CALLS:
            self._cuts = max(0, self._cuts - 1)
            self.per_s += 1 / round_s  # a low pace would take long to rise by percents
        self.per_s *= 1 + self._rise
        self._rise *= RISE_GROWTH
        if self._rise > 2:  # the pace has grown about fortyfold since the last cut
            self.per_s = math.inf
