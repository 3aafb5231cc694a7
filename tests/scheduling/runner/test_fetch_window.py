"""The size of shuffle requests adapts to links of any speed, and to nodes that stall."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.scheduling.runner.fetch_window import (
    BYTES_MAX,
    BYTES_MIN,
    IN_FLIGHT_MAX,
    QUICK_S,
    SLOW_S,
    TIMEOUT_S,
    FetchWindow,
    timeout_s,
)


def over_a_link(pace, bytes_per_s, nodes, answers, latency_s=0.0):
    """Simulate requests over a link that ``nodes`` nodes share equally.

    Return (size, requests in flight) for each response.
    """
    came = []
    while len(came) < answers:
        size, under_way = pace.bytes_max, pace.in_flight_max
        seconds = latency_s + nodes * under_way * size / bytes_per_s
        if seconds <= timeout_s(size):
            pace.record_response(size, seconds)
            came.append((size, under_way))
        else:
            assert pace.failed(size), f"{bytes_per_s} bytes/s are taken for an unreachable node"
    return came


@given(st.integers(1, 1_000_000_000), st.integers(1, 64))
def test_fetch_window_avoids_timeouts_on_slow_link(bytes_per_s, nodes):
    if nodes * BYTES_MIN / bytes_per_s <= TIMEOUT_S:
        over_a_link(FetchWindow(), bytes_per_s, nodes, 30)


@pytest.mark.parametrize(
    ("bytes_per_s", "nodes", "settled"),
    [
        (100_000_000, 2, (BYTES_MAX, IN_FLIGHT_MAX)),
        (5_000_000, 1, (BYTES_MAX, IN_FLIGHT_MAX)),
        (2_000_000, 1, (BYTES_MAX, 1)),
        (500_000, 1, (256 << 10, 1)),
        (500_000, 2, (128 << 10, 1)),
        (500_000, 9, (BYTES_MIN, 1)),
        # Very slow links still work at the minimum request size.
        (14_000, 2, (BYTES_MIN, 1)),
        (60_000, 9, (BYTES_MIN, 1)),
    ],
)
def test_window_converges_to_link_capacity(bytes_per_s, nodes, settled):
    assert set(over_a_link(FetchWindow(), bytes_per_s, nodes, 30)[10:]) == {settled}


@pytest.mark.parametrize("latency_s", [0.0, 0.005, 0.1])
def test_window_reaches_maximum_quickly_on_fast_link(latency_s):
    came = over_a_link(FetchWindow(), 1e9, 1, 6, latency_s)
    assert came[0] == (BYTES_MIN, 1)
    assert came[-1] == (BYTES_MAX, IN_FLIGHT_MAX)


def test_slow_response_limits_concurrency_to_one_request():
    pace = FetchWindow()
    pace.record_response(BYTES_MIN, 0.001)
    assert pace.in_flight_max == IN_FLIGHT_MAX
    pace.record_response(1000, SLOW_S + 0.1)
    assert pace.in_flight_max == 1
    # An intermediate response time leaves the limit unchanged.
    pace.record_response(1000, QUICK_S)
    assert pace.in_flight_max == 1
    pace.record_response(1000, 0.001)
    assert pace.in_flight_max == IN_FLIGHT_MAX
    pace.failed(1000)
    assert pace.in_flight_max == 1


def test_concurrent_slow_responses_halve_window_only_once():
    pace = FetchWindow()
    pace.record_response(512 << 10, 0.01)
    for _ in range(3):
        pace.record_response(BYTES_MAX, 2 * SLOW_S)
    assert pace.bytes_max == BYTES_MAX // 2


def test_fast_responses_to_tiny_requests_do_not_grow_window():
    pace = FetchWindow()
    for _ in range(10):
        pace.record_response(1000, 0.001)
    assert pace.bytes_max == BYTES_MIN


@given(st.integers(1, BYTES_MAX))
def test_failed_request_is_retried_once_at_minimum_size(length_bytes):
    pace = FetchWindow()
    assert pace.failed(length_bytes) == (length_bytes > BYTES_MIN)
    assert pace.bytes_max == BYTES_MIN
    assert not pace.failed(pace.bytes_max)


@given(st.lists(st.tuples(st.integers(1, BYTES_MAX), st.floats(0, 20)), max_size=50))
def test_request_size_and_concurrency_stay_within_bounds(answers):
    pace = FetchWindow()
    for length_bytes, seconds in answers:
        pace.record_response(length_bytes, seconds)
        assert BYTES_MIN <= pace.bytes_max <= BYTES_MAX
        assert 1 <= pace.in_flight_max <= IN_FLIGHT_MAX
