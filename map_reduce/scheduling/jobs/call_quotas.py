"""Divides a stage's concurrency and rate limits among its attempts (``docs/internals/calls.md``).

Capacity is granted only if no attempt can possibly be using it. An attempt therefore *holds* the
largest of all quotas that it might still be applying::

    raised      it holds the higher quota as soon as the message is sent
    lowered     it holds less once it has confirmed that version and its excess calls have finished
    finished    it holds nothing
    abandoned   it holds its quota until its lease expires

After a takeover, any node can have attempts with leases from the previous master. Until those
leases expire, nothing is granted, and adopted attempts only keep the quotas that they report.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import count

import msgspec

from map_reduce.messages import Allowance, AttemptId, CallLimits, CallStatus
from map_reduce.messages.calls import HoldVerdict
from map_reduce.messages.timeouts import QUOTA_RENEWAL_S, QUOTA_TRANSIT_S
from map_reduce.scheduling.jobs.call_rate import AdaptiveRate

STARTING_S = 2.0
"""How long an attempt that has made no calls keeps a full quota.

After that, it is probably waiting for a slot or loading a model.
"""

RATE_WINDOW_S = 1.0
"""The window over which an attempt's call rate is measured."""

HEADROOM = 1.5
"""An attempt that is not being throttled keeps this multiple of its measured call rate."""

RATE_FRACTION_MIN = 0.02
"""Minimum fraction of its fair share of the rate limit that an attempt keeps, for retries."""

RATE_STEP = 0.02
"""Minimum relative change in an attempt's rate limit that justifies sending a new quota."""

HANDOVER_S = 4.0
"""Minimum time for which a prioritized attempt's remaining calls must keep its quota in use.

Its quota therefore shifts to the next attempt gradually, before it runs out of work.
"""

PREFERRED_CALLS_MAX = 256
"""Maximum concurrency claimed for a prioritized attempt, which runs in a single process."""

VERSIONS_PER_EPOCH = 1 << 40


class _AttemptQuota(msgspec.Struct):
    """One attempt's latest quota, the capacity that it holds, and its reported usage."""

    # The latest quota. None if the attempt was adopted and has not reported yet.
    allowance: Allowance | None
    held_calls: int
    held_rate: float
    lane: int
    began_s: float
    sent_s: float
    # Start time of the interval over which the call rate is currently being measured.
    paced_s: float
    # Number of calls that had been started when that interval began.
    paced_calls: int = 0
    pace_per_s: float = math.inf
    waited_s: float = -math.inf  # when the attempt last reported a throttled call
    status: CallStatus | None = None
    # False while the attempt might still be using a quota from an earlier master.
    is_known: bool = True
    # The call budget to include in the next quota (call_budget.py).
    total: int | None = None
    # The verdict to include in the next quota (connectivity.py).
    verdict: HoldVerdict | None = None

    def is_starting(self, now_s: float) -> bool:
        has_started = self.status is not None and (self.status.wanted or self.status.started)
        return not has_started and now_s - self.began_s < STARTING_S

    def concurrency_demand(self, now_s: float) -> float:
        if self.status is None or self.is_starting(now_s):
            return math.inf
        return max(1, self.status.wanted)

    def rate_demand(self, now_s: float) -> float:
        if self.is_starting(now_s) or now_s - self.waited_s < RATE_WINDOW_S:
            return math.inf
        return HEADROOM * self.pace_per_s


class CallQuotas:
    """Allocates concurrency and rate quotas to the attempts of one stage.

    Args:
        epoch: the master's epoch. Its quotas supersede those of earlier masters.
        lease_s: how long each quota is valid. Infinite if attempts cannot lose contact with the
            master.
        can_change: whether running attempts can be sent messages. If not, each keeps its first
            quota.
    """

    def __init__(self, limits: CallLimits, epoch: int, lease_s: float, can_change: bool) -> None:
        self._limits = limits
        self._lease_s = lease_s
        self._can_change = can_change
        self._versions = count(epoch * VERSIONS_PER_EPOCH)
        self._quotas: dict[AttemptId, _AttemptQuota] = {}
        # The quotas of abandoned attempts, each with the time at which it expires.
        self._abandoned: list[tuple[float, _AttemptQuota]] = []
        self._closed_until_s = -math.inf
        # Whether attempts that are no longer tracked may have made calls.
        self._has_history = False
        self._adaptive_rate = AdaptiveRate()
        # The adaptive rate limit (call_rate.py), divided by the number of admitted records.
        self._rate_per_record = math.inf

    @property
    def is_limited(self) -> bool:
        """Whether the stage has a concurrency limit, a rate limit or a call budget."""
        limits = self._limits
        return bool(limits.concurrency or limits.rate_per_s) or limits.calls_max is not None

    def held(self) -> tuple[int, float]:
        """Return the total concurrency and rate that attempts might currently be using."""
        shares = [*self._quotas.values(), *(share for _, share in self._abandoned)]
        return sum(share.held_calls for share in shares), sum(share.held_rate for share in shares)

    def count_startable(self, wanted: int, now_s: float) -> int:
        """Return how many of the ``wanted`` new attempts can get a useful quota now."""
        if not (wanted and self.is_limited):
            return wanted
        if self._is_closed(now_s):
            return 0
        free_calls, free_rate = self._free(now_s)
        possible = min(wanted, free_calls)
        if rate := self._limits.rate_per_s:
            possible = min(possible, free_rate / (rate / (len(self._quotas) + wanted) / 2))
        return int(possible)

    def start_attempt(
        self,
        attempt: AttemptId,
        openings: int,
        now_s: float,
        total: int | None = None,
        verdict: HoldVerdict | None = None,
    ) -> Allowance:
        """Grant a new attempt its first quota: the free capacity divided by ``openings``."""
        calls = 1
        rate = math.inf
        lane = 0
        delay_s = 0.0
        if self.is_limited:
            free_calls, free_rate = self._free(now_s)
            calls = int(free_calls) // openings if self._limits.concurrency else 1
            rate = free_rate / openings
        if self._limits.rate_per_s:
            lanes = {share.lane for share in self._quotas.values()}
            lane = next(lane for lane in count() if lane not in lanes)
            delay_s = (lane + self._has_history) / self._limits.rate_per_s
        allowance = Allowance(
            next(self._versions),
            calls,
            rate,
            self._lease_s,
            delay_s,
            total,
            self._rate_per_record,
            verdict,
        )
        self._quotas[attempt] = _AttemptQuota(
            allowance, calls, rate, lane, now_s, now_s, now_s, total=total, verdict=verdict
        )
        return allowance

    def take_over(self, adopted: Sequence[AttemptId], now_s: float) -> None:
        """Adopt a previous master's attempts, and grant nothing until its leases have expired."""
        self._closed_until_s = self._expiry_s(now_s, now_s)
        self._has_history = True
        for lane, attempt in enumerate(adopted):
            self._quotas[attempt] = _AttemptQuota(
                None, 0, 0.0, lane, now_s, now_s, now_s, is_known=False
            )

    def end(self, attempt: AttemptId, now_s: float, *, may_run: bool) -> None:
        """Release an attempt's quota, or let it expire if the attempt ``may_run`` still."""
        share = self._quotas.pop(attempt)
        self._has_history = True
        if may_run and self.is_limited:
            self._abandoned.append((self._expiry_s(share.sent_s, now_s), share))

    def quotas_expire_at_s(self, now_s: float) -> float:
        """Return the time by which the quotas of all abandoned attempts will have expired."""
        return max([now_s, *(free_s for free_s, _ in self._abandoned)])

    def is_current(self, attempt: AttemptId, status: CallStatus) -> bool:
        """Return whether a status report confirms the attempt's latest quota."""
        latest = self._quotas[attempt].allowance
        return latest is not None and status.allowance.version == latest.version

    def record_status(
        self,
        attempt: AttemptId,
        status: CallStatus,
        now_s: float,
        total: int | None = None,
        verdict: HoldVerdict | None = None,
    ) -> Allowance | None:
        """Process an attempt's status report, and return a quota to send if one is due.

        Leases are renewed only here, so an attempt whose reports are not received stops making
        calls.
        """
        share = self._quotas[attempt]
        if not self._can_change:
            return None
        before = share.status or CallStatus(status.allowance)
        _measure(share, status, now_s)
        share.total = total
        share.verdict = verdict
        if share.allowance is None:
            return self._confirm_adopted(share, status, now_s)
        # Without a concurrency limit, a rejected call blocks its whole worker anyway, so no
        # adaptive rate limit is needed.
        if self._limits.concurrency and self._adaptive_rate.record_status(before, status, now_s):
            admitted = sum(each.status.admitted for each in self._quotas.values() if each.status)
            self._rate_per_record = self._adaptive_rate.per_s / (
                admitted or self._limits.concurrency
            )
        is_confirmed = self.is_current(attempt, status)
        if is_confirmed:
            share.held_calls = max(share.allowance.calls, status.admitted)
            share.held_rate = share.allowance.rate_per_s
            share.is_known = True
        sent = share.allowance
        if (total, self._rate_per_record, verdict) != (sent.total, sent.pace_per_s, sent.verdict):
            return self._grant_quota(
                share, share.allowance.calls, share.allowance.rate_per_s, now_s
            )
        is_needed = not is_confirmed or math.isfinite(self._lease_s)
        if is_needed and now_s - share.sent_s >= QUOTA_RENEWAL_S:
            share.sent_s = now_s
            return share.allowance
        return None

    def rebalance(
        self, waiting: int, now_s: float, *, in_order: bool = False
    ) -> Iterator[tuple[AttemptId, Allowance]]:
        """Yield new quotas that shift capacity to the attempts that can use it.

        Capacity is also freed for ``waiting`` additional attempts. With ``in_order``, attempts with
        earlier input take priority.
        """
        if not (self._can_change and self.is_limited and self._quotas) or self._is_closed(now_s):
            return
        free_calls, free_rate = self._free(now_s)
        targets = self._compute_target_quotas(
            waiting, now_s, self._compute_priority_fractions() if in_order and not waiting else {}
        )
        for (attempt, share), (calls, rate) in zip(self._quotas.items(), targets, strict=False):
            current = share.allowance
            assert current is not None
            calls = int(min(calls, share.held_calls + free_calls))
            rate = min(rate, share.held_rate + free_rate)
            tolerance = 1e-9 if waiting and rate < current.rate_per_s else RATE_STEP
            if math.isclose(rate, current.rate_per_s, rel_tol=tolerance):
                rate = current.rate_per_s
            if (calls, rate) != (current.calls, current.rate_per_s):
                free_calls -= max(0, calls - share.held_calls)
                if self._limits.rate_per_s:
                    free_rate = max(0.0, free_rate - max(0.0, rate - share.held_rate))
                yield attempt, self._grant_quota(share, calls, rate, now_s)

    def _compute_priority_fractions(self) -> dict[int, float]:
        """Return the fraction of the stage's call limits for which each attempt has priority.

        The keys are positions in ``_quotas``, and are ordered by the attempts' input.
        """
        rates = [share.pace_per_s for share in self._quotas.values()]
        if not any(map(math.isfinite, rates)):
            return {}
        calls_soon = max(1.0, HANDOVER_S * sum(filter(math.isfinite, rates)))
        part_max = min(1.0, PREFERRED_CALLS_MAX / self._limits.concurrency)
        ranked = sorted(
            enumerate(self._quotas.items()), key=lambda each: _input_position(each[1][0])
        )
        return {
            index: min(part_max, (share.status.wanted - share.status.admitted) / calls_soon)
            for index, (_, share) in ranked
            if share.status is not None
        }

    def _compute_target_quotas(
        self, waiting: int, now_s: float, claims: Mapping[int, float]
    ) -> Iterator[tuple[int, float]]:
        """Return the target concurrency and rate of each attempt."""
        shares = self._quotas.values()
        newcomers = [math.inf] * waiting
        attempts = len(shares) + waiting
        calls = [1] * attempts
        rates = [math.inf] * attempts
        if concurrency := self._limits.concurrency:
            wanted = [share.concurrency_demand(now_s) for share in shares]
            calls = _round_preserving_sum(
                divide_by_claims(concurrency, wanted + newcomers, claims, 1)
            )
        if rate := self._limits.rate_per_s:
            wanted = [
                max(RATE_FRACTION_MIN * rate / attempts, share.rate_demand(now_s))
                for share in shares
            ]
            rates = divide_by_claims(rate, wanted + newcomers, claims, rate / max(1, concurrency))
        return zip(calls, rates, strict=True)

    def _confirm_adopted(self, share: _AttemptQuota, status: CallStatus, now_s: float) -> Allowance:
        """Let an adopted attempt keep its reported quota, as far as the limits permit."""
        calls = 1
        rate = math.inf
        if self.is_limited:
            free_calls, free_rate = self._free(now_s)
            if self._limits.concurrency:
                calls = int(min(status.allowance.calls, free_calls))
            if self._limits.rate_per_s:
                rate = min(status.allowance.rate_per_s, free_rate)
        return self._grant_quota(share, calls, rate, now_s)

    def _grant_quota(
        self, share: _AttemptQuota, calls: int, rate: float, now_s: float
    ) -> Allowance:
        delay_s = 0.0 if share.allowance is None else share.allowance.delay_s
        share.allowance = Allowance(
            next(self._versions),
            calls,
            rate,
            self._lease_s,
            delay_s,
            share.total,
            self._rate_per_record,
            share.verdict,
        )
        share.held_calls, share.held_rate = max(share.held_calls, calls), max(share.held_rate, rate)
        share.sent_s = now_s
        return share.allowance

    def _free(self, now_s: float) -> tuple[float, float]:
        """Return the unallocated concurrency and rate. Each is infinite if it is unlimited."""
        self._abandoned = [entry for entry in self._abandoned if entry[0] > now_s]
        calls, rate = self.held()
        limits = self._limits
        return (
            max(0, limits.concurrency - calls) if limits.concurrency else math.inf,
            max(0.0, limits.rate_per_s - rate) if limits.rate_per_s else math.inf,
        )

    def _is_closed(self, now_s: float) -> bool:
        """Return whether quotas from an earlier master might still be in use."""
        if now_s < self._closed_until_s:
            return True
        return not all(share.is_known for share in self._quotas.values())

    def _expiry_s(self, sent_s: float, now_s: float) -> float:
        """Return the time by which an abandoned attempt is certain to have stopped making calls.

        If quotas have no lease, the message that stops the attempt cannot get lost.
        """
        end_s = sent_s + self._lease_s if math.isfinite(self._lease_s) else now_s
        return end_s + QUOTA_TRANSIT_S


def _measure(share: _AttemptQuota, status: CallStatus, now_s: float) -> None:
    if share.allowance is None:
        share.paced_s, share.paced_calls = now_s, status.started
    elif now_s - share.paced_s >= RATE_WINDOW_S:
        share.pace_per_s = max(0, status.started - share.paced_calls) / (now_s - share.paced_s)
        share.paced_s, share.paced_calls = now_s, status.started
    if status.waiting or (status.wanted and not status.admitted):
        share.waited_s = now_s
    share.status = status


def divide_fairly(total: float, wanted: Sequence[float]) -> list[float]:
    """Divide ``total`` among the demands in ``wanted`` with max-min fairness.

    The parts are equal, except that no part exceeds its demand while another demand is unmet. Any
    surplus is divided equally.
    """
    parts = [0.0] * len(wanted)
    left = total
    for served, index in enumerate(sorted(range(len(wanted)), key=wanted.__getitem__)):
        parts[index] = min(wanted[index], left / (len(wanted) - served))
        left -= parts[index]
    return [part + max(0.0, left) / len(parts) for part in parts]


def divide_by_claims(
    total: float, wanted: Sequence[float], claims: Mapping[int, float], least: float
) -> list[float]:
    """Divide ``total`` fairly, but first satisfy, in order, any claims for more than a fair share.

    Args:
        claims: maps positions in ``wanted`` to fractions of the total.
        least: the minimum that a claim must leave for each other recipient.
    """
    parts = dict[int, float]()
    others = list(range(len(wanted)))
    for index, claim in claims.items():
        left = total - sum(parts.values())
        part = min(claim * total, wanted[index], left - least * (len(others) - 1))
        if len(others) > 1 and part > left / len(others):
            parts[index] = part
            others.remove(index)
    fair = divide_fairly(total - sum(parts.values()), [wanted[index] for index in others])
    parts.update(zip(others, fair, strict=True))
    return [parts[index] for index in range(len(wanted))]


def _input_position(attempt: AttemptId) -> tuple[int, int]:
    return attempt.task, attempt.first


def _round_preserving_sum(parts: Sequence[float]) -> list[int]:
    """Round the parts to integers while preserving their sum. Earlier parts are rounded up."""
    whole = [math.floor(part + 1e-9) for part in parts]
    spare = round(sum(parts)) - sum(whole)
    for index, part in enumerate(parts):
        if spare and part - whole[index] > 1e-9:
            whole[index] += 1
            spare -= 1
    return whole
