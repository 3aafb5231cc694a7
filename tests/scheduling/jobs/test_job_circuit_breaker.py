"""The circuit breaker counts failures across all attempts of a stage."""

import random

from map_reduce.messages.calls import FailureStreak
from map_reduce.scheduling.jobs.circuit_breaker import CircuitBreaker


def outage(failures, successes=0):
    return FailureStreak(successes, failures, failures, "HTTP Error 401")


def test_failures_of_finished_attempts_accumulate():
    breaker = CircuitBreaker(concurrency=4)
    for attempt in range(10):
        assert breaker.verdict() is None
        breaker.record(attempt, outage(10), 0.0)
        breaker.forget(attempt)
    assert "100 records in a row" in breaker.verdict().message
    assert "HTTP Error 401" in breaker.verdict().message


def test_duplicate_and_late_reports_count_once():
    breaker = CircuitBreaker(concurrency=4)
    for failures in (60, 60, 30, 99):
        breaker.record("a", outage(failures), 0.0)
    assert breaker.verdict() is None
    breaker.record("b", outage(1), 0.0)
    assert breaker.verdict() is not None


def test_success_in_any_attempt_resets_failure_count():
    breaker = CircuitBreaker(concurrency=4)
    breaker.record("a", outage(90), 0.0)
    breaker.record("b", outage(5, successes=1), 0.0)
    breaker.record("a", outage(184), 0.0)
    assert breaker.verdict() is None
    breaker.record("b", outage(6, successes=1), 0.0)
    assert breaker.verdict() is not None


def test_breaker_does_not_trip_while_one_attempt_succeeds():
    breaker = CircuitBreaker(concurrency=4)
    breaker.record("a", outage(0, successes=7), 0.0)
    breaker.record("b", outage(60), 0.0)
    breaker.record("c", outage(60), 0.0)
    assert breaker.verdict() is None


def test_breaker_tolerates_short_outage_at_high_concurrency():
    breaker = CircuitBreaker(concurrency=500)
    breaker.record("a", outage(999), 0.0)
    assert breaker.verdict() is None


def test_non_outage_errors_trip_breaker_only_after_one_minute():
    breaker = CircuitBreaker(concurrency=4)
    breaker.record("a", FailureStreak(failures=500), 0.0)
    breaker.record("b", FailureStreak(failures=500), 59.0)
    assert breaker.verdict() is None
    breaker.record("b", FailureStreak(failures=501), 60.0)
    assert breaker.verdict() is not None


def test_breaker_counts_each_failure_since_last_success_once():
    trips = 0
    for seed in range(40):
        rng, breaker = random.Random(seed), CircuitBreaker(concurrency=4)
        streaks, failures, outages, since_s = {}, 0, 0, None
        for now_s in range(1000, 1200, 4):
            attempt = rng.randrange(3)
            old = streaks.get(attempt, FailureStreak())
            if rng.random() < 0.04:
                old, failures, outages, since_s = FailureStreak(old.successes + 1), 0, 0, None
            new_failures = rng.randint(1, 40)
            new_outages = rng.randint(0, new_failures) * (seed % 2)
            failures, outages = failures + new_failures, outages + new_outages
            since_s = since_s or now_s
            streaks[attempt] = FailureStreak(
                old.successes, old.failures + new_failures, old.outages + new_outages
            )
            breaker.record(attempt, streaks[attempt], now_s)
            breaker.record(attempt, streaks[attempt], now_s + 1000)
            if rng.random() < 0.1:
                breaker.forget(attempt)
                del streaks[attempt]
            expected = FailureStreak(0, failures, outages)
            if expected.is_too_long(4, now_s - since_s):
                trips += 1
                assert breaker.verdict().message == expected.describe()
            else:
                assert breaker.verdict() is None
    assert trips > 100


def test_retracted_failures_count_once_when_successor_reports_them():
    breaker = CircuitBreaker(concurrency=4)
    breaker.record("other", outage(30), 0.0)
    breaker.record("first", outage(60), 0.0)
    breaker.retract("first")
    breaker.retract("first")
    breaker.record("successor", outage(69), 0.0)
    assert breaker.verdict() is None
    breaker.record("successor", outage(70), 0.0)
    assert "for 100 records" in breaker.verdict().message


def test_retracting_failures_from_before_a_success_leaves_no_negative_count():
    breaker = CircuitBreaker(concurrency=4)
    breaker.record("a", outage(60), 0.0)
    breaker.record("b", outage(0, successes=1), 0.0)
    breaker.retract("a")
    breaker.record("b", outage(100, successes=1), 0.0)
    assert "for 100 records" in breaker.verdict().message
