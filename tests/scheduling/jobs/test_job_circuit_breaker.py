"""The circuit breaker counts failures across all attempts of a stage."""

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
