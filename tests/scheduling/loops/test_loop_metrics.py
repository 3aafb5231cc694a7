"""A loop estimates its remaining time."""

import pytest

from map_reduce.scheduling.loops.ledger import LoopLedger
from map_reduce.scheduling.loops.metrics import LoopMetrics


def estimate(length, reused_per_s=0):
    """Return the estimate after ten seconds at one call per second."""
    metrics, ledger = LoopMetrics(0.0, length), LoopLedger()
    for now_s in range(1, 11):
        ledger.items_done += 1
        ledger.record_reused(reused_per_s if now_s < 4 else 0, {})
        metrics.mark(now_s, ledger, 1, 1)
    return metrics.time_left.estimate()


def test_remaining_time_is_estimated_from_call_rate():
    assert estimate(100).likely_s == pytest.approx(90)
    assert estimate(400, reused_per_s=100).likely_s == pytest.approx(90, rel=0.2)


def test_loop_of_unknown_length_has_no_time_estimate():
    assert estimate(None) is None
