"""Which sequences of failed, successful and cached items stop a loop."""

import random
import tracemalloc

import pytest

from map_reduce.messages.calls import LASTING_S, OUTAGE_RECORDS, FailureStreak
from map_reduce.scheduling.loops.outages import OutageDetector

CONCURRENCY = 20
FAILED = FailureStreak(failures=1, outages=1, error="HTTP 503")


def is_stopped(items, *, seed=None, call_s=0.0):
    """Return whether a sequence of items is detected as an outage.

    Items fail ("x"), succeed ("o") or are cached ("c"). With a seed, the calls finish in random
    order.
    """
    detector, calls = OutageDetector(CONCURRENCY), []
    for index, item in enumerate(items):
        if item == "c":
            detector.end_range()
        else:
            detector.add(index)
            calls.append((index, FAILED if item == "x" else None))
    if seed is not None:
        random.Random(seed).shuffle(calls)
    return any(
        detector.complete(index, failed, 1, count * call_s)
        for count, (index, failed) in enumerate(calls)
    )


@pytest.mark.parametrize("seed", [None, 1])
@pytest.mark.parametrize("call_s", [0.0, LASTING_S])
def test_failures_separated_by_cache_hits_do_not_stop_the_loop(seed, call_s):
    assert not is_stopped("xxc" * 500, seed=seed, call_s=call_s)


@pytest.mark.parametrize("seed", [None, 1])
@pytest.mark.parametrize(
    "items",
    ["xc" * 200 + "x" * OUTAGE_RECORDS, ("x" * 2 * OUTAGE_RECORDS + "c") * 3],
    ids=["at the end", "between cached items"],
)
def test_outage_is_detected_regardless_of_completion_order(items, seed):
    assert is_stopped(items, seed=seed)


def test_failure_streak_followed_by_cache_hit_does_not_stop_the_loop():
    failures = "x" * (OUTAGE_RECORDS + CONCURRENCY)
    assert is_stopped(failures)
    assert not is_stopped(failures + "c")


def test_successful_call_resets_outage_detection():
    assert not is_stopped(("x" * (OUTAGE_RECORDS - 1) + "o") * 3)
    assert not is_stopped(("x" * 20 + "o") * 5, call_s=LASTING_S / 30)
    assert is_stopped("x" * 40, call_s=LASTING_S / 30)


def test_memory_does_not_grow_while_the_first_call_hangs():
    detector = OutageDetector(CONCURRENCY)
    detector.add(0)
    tracemalloc.start()
    try:
        for index in range(1, 5000):
            detector.end_range()
            detector.add(index)
            detector.complete(index, FAILED, 1, 0.0)
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    traces = snapshot.filter_traces([tracemalloc.Filter(True, "*loops?outages.py")]).traces
    assert 0 < sum(trace.size for trace in traces) < 10_000
