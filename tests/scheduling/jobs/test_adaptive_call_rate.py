"""A step's call rate adapts when the remote service throttles requests."""

import math
from functools import partial

import pytest

from map_reduce.execution.calls.rate_limiter import PacedQueue
from map_reduce.messages import Allowance, AttemptId, CallLimits, CallStatus
from map_reduce.scheduling.jobs.call_quotas import CallQuotas
from map_reduce.scheduling.jobs.call_rate import FUTILE_DECREASES_MAX, SUSPENSION_S, AdaptiveRate

IDLE = CallStatus(Allowance())
CALM = {"started": 100}
BUSY = {"started": 100, "refused": 50}


def list_paces(*seconds):
    """Report one dict of call counts per second, and return the rate after each report."""
    pace = AdaptiveRate()
    pace.record_status(IDLE, CallStatus(Allowance(), started=1), 0)
    paces = []
    for now_s, counts in enumerate(seconds, 1):
        pace.record_status(IDLE, CallStatus(Allowance(), **counts), now_s)
        paces.append(pace.per_s)
    return paces


def test_rate_drops_below_accepted_rate_and_recovers():
    paces = list_paces(BUSY, *[CALM] * 12)
    assert 25 < paces[0] < paces[1] < paces[2] < 50
    assert paces[-1] == math.inf


def test_repeatedly_rejected_retries_lower_rate():
    assert list_paces({"started": 100, "refused": 9, "retried": 9, "refused_retries": 8})[0] < 91


@pytest.mark.parametrize(
    "counts",
    [
        {"started": 100, "refused": 20, "retried": 20, "refused_retries": 4},
        {"started": 100, "refused": 2, "retried": 2, "refused_retries": 2},
        {"started": 100, "refused": 100},
        {"started": 100, "refused": 50, "retried": 50},
    ],
    ids=["by chance", "one item", "everything", "each first call"],
)
def test_rejections_unrelated_to_overload_do_not_limit_rate(counts):
    assert {*list_paces(CALM, *[counts] * 20)} == {math.inf}


def test_ineffective_rate_limit_is_temporarily_lifted():
    paces = list_paces(*[BUSY] * (FUTILE_DECREASES_MAX + int(SUSPENSION_S)))
    assert {*paces[FUTILE_DECREASES_MAX - 1 : -1]} == {math.inf}
    assert paces[-1] < 50


def test_effective_rate_limit_is_kept():
    assert math.inf not in list_paces(*[BUSY, CALM] * 2 * FUTILE_DECREASES_MAX)


def test_rejections_in_one_attempt_throttle_other_attempts():
    shares = CallQuotas(CallLimits(concurrency=20), 1, math.inf, can_change=True)
    refused, other = (AttemptId("job", "map", task, 0) for task in range(2))
    first = shares.start_attempt(refused, 2, 0)
    second = shares.start_attempt(other, 1, 0)
    shares.record_status(refused, CallStatus(first, admitted=10, started=40, refused=40), 0)
    allowance = shares.record_status(other, CallStatus(second, admitted=10, started=40), 1)
    assert 20 < 20 * allowance.pace_per_s < 40


def test_paced_queue_releases_calls_in_order_without_bursts():
    queue = PacedQueue(0.5)
    released = []
    queue.advance(100)
    for number in (7, 9, 2):
        queue.add(number, 0, partial(released.append, number))
    queue.advance(0.25)
    assert released == []
    queue.advance(0.25)
    assert released == [2]
    queue.advance(math.inf)
    assert released == [2, 7, 9]


def test_repeatedly_failing_call_delays_itself_and_later_calls():
    queue = PacedQueue(0)
    released = []
    queue.add(1, 3, partial(released.append, 1))
    queue.add(2, 0, partial(released.append, 2))
    queue.advance(2)
    assert released == []
    queue.advance(1)
    assert released == [1]


def test_first_reduction_needs_more_rejections_than_later_ones():
    def counts(refused, retried=0, refused_retries=0):
        return {**CALM, "refused": refused, "retried": retried, "refused_retries": refused_retries}

    assert list_paces(counts(28)) == list_paces(counts(9, 10, 5)) == [math.inf]
    assert list_paces(counts(29)) == pytest.approx([0.8 * 72])
    assert list_paces(counts(9, 10, 6)) == pytest.approx([0.8 * 92])
    for tolerated, too_many in [(counts(16), counts(17)), (counts(3, 8, 2), counts(3, 8, 3))]:
        first, raised, lowered = list_paces(BUSY, tolerated, too_many)
        assert (raised, lowered) == pytest.approx((1.03 * first, 0.8 * raised))


def test_rate_rises_in_growing_steps_that_restart_after_each_reduction():
    start, first, second, cut, third = list_paces(BUSY, CALM, CALM, BUSY, CALM)
    assert first == pytest.approx((start + 1) * 1.03)
    assert second == pytest.approx((first + 1) * 1.045)
    assert third == pytest.approx((cut + 1) * 1.03)


def test_round_starts_with_first_call_and_lasts_longer_if_calls_are_few():
    for started, round_s in [(10, 1), (9, 5)]:
        rate = AdaptiveRate()
        assert not rate.record_status(IDLE, IDLE, 0)
        assert not rate.record_status(IDLE, IDLE, 100)
        assert not rate.record_status(
            IDLE, CallStatus(Allowance(), started=started), 99.9 + round_s
        )
        assert rate.record_status(IDLE, IDLE, 100 + round_s)
