"""A loop estimates its remaining time."""

import pytest
from msgspec.structs import replace

from map_reduce.messages import Counts, Figures
from map_reduce.messages.jobs import ItemProgress
from map_reduce.scheduling.loops import metrics as metrics_module
from map_reduce.scheduling.loops.ledger import LoopLedger
from map_reduce.scheduling.loops.metrics import LoopMetrics


def estimate(length, reused_per_s=0):
    """Return the estimate after ten seconds at one call per second."""
    metrics, ledger = LoopMetrics(0.0), LoopLedger()
    for now_s in range(1, 11):
        ledger.items_done += 1
        ledger.record_reused(reused_per_s if now_s < 4 else 0, {})
        metrics.mark(now_s, ledger, ItemProgress(ledger.items_done, length or 0), 1, 1)
    return metrics.time_left.estimate()


def test_remaining_time_is_estimated_from_call_rate():
    assert estimate(100).likely_s == pytest.approx(90)
    assert estimate(400, reused_per_s=100).likely_s == pytest.approx(90, rel=0.2)


def test_loop_of_unknown_length_has_no_time_estimate():
    assert estimate(None) is None


def test_estimate_starts_over_when_executor_gets_more_calls():
    metrics, ledger = LoopMetrics(0.0), LoopLedger()
    for now_s in range(1, 21):
        metrics.mark(now_s, ledger, ItemProgress(now_s, 10 if now_s <= 10 else 1000), 1, 1)
    assert metrics.time_left.estimate().likely_s == pytest.approx(980)


def test_summary_adds_up_attempts_and_samples_median_evenly(monkeypatch):
    monkeypatch.setattr(metrics_module, "SAMPLED_TIMES_MAX", 20)
    metrics = LoopMetrics(0.0)
    counts = Counts(
        bytes_in=1, user_s=2, watched_s=3, in_user_code_s=4, reading_s=5, grouping_s=6, writing_s=7
    )
    for wall_s in range(100, 0, -1):
        metrics.count_attempt(has_failed=False)
        metrics.add(replace(counts, wall_s=wall_s))
    metrics.count_attempt(has_failed=True)
    metrics.count_item()
    metrics.add_stream_time(Counts(user_s=1, wall_s=50))
    summary = metrics.summarise(2, 8)
    assert summary.map_s.median == pytest.approx(50, abs=8)
    assert summary == Figures(
        cpu_s=201,
        watched_s=300,
        in_user_code_s=400,
        input_bytes=100,
        nodes=2,
        slots=8,
        attempts=102,
        repeated=1,
        map_s=replace(summary.map_s, count=101, total=5100, largest=100),
        reading_s=500,
        grouping_s=600,
        writing_s=700,
    )
    assert metrics.failed == 1
