"""The remaining time is estimated from the progress rate that the current master has observed."""

import pytest

from map_reduce.scheduling.jobs.time_left import TimeLeftEstimator


def estimates(share_at, until_s, *, from_s=0.0, reduces=False):
    estimator, found = TimeLeftEstimator(reduces), {}
    for tick in range(int(4 * from_s), int(4 * until_s)):
        estimator.record_map_progress(share_at(tick / 4), tick / 4)
        if (left := estimator.estimate()) is not None:
            found[tick / 4] = left
    return found


@pytest.mark.parametrize("step_s", [1, 3, 20])
@pytest.mark.parametrize("waited_s", [0, 100])
def test_estimated_range_contains_true_time_for_uniform_records(step_s, waited_s):
    end_s = waited_s + 600
    found = estimates(lambda at_s: max(0, at_s - waited_s) // step_s * step_s / 600, end_s)
    assert waited_s + 3 <= min(found) <= waited_s + 2 * step_s + 3
    assert all(left.low_s <= end_s - at_s <= left.high_s for at_s, left in found.items())
    half = found[waited_s + 300]
    assert half.high_s < 3 * half.low_s


def test_estimate_ignores_progress_rate_of_earlier_masters():
    # Progress jumps shortly after the takeover, when the adopted attempts first report.
    def share_at(at_s):
        return 0.3 if at_s < 5000.5 else 0.5 + (at_s - 5000) / 100

    assert estimates(share_at, 5020, from_s=5000)[5010].likely_s == pytest.approx(40)


def test_lost_work_increases_estimate():
    found = estimates(lambda at_s: at_s / 100 - (0.4 if at_s > 50 else 0), 70)
    assert found[60].likely_s == pytest.approx(80, rel=0.05)


def test_slowdown_widens_estimated_range():
    left = estimates(lambda at_s: min(at_s / 100, 0.45 + at_s / 1000), 101)[100]
    assert left.low_s < 100
    assert left.high_s > 450


def test_reduce_phase_widens_range_and_uses_its_own_rate():
    plain, reduced = (estimates(lambda at_s: at_s / 100, 51, reduces=r)[50] for r in (False, True))
    assert plain.low_s == reduced.low_s
    assert plain.high_s < reduced.high_s
    estimator = TimeLeftEstimator(reduces=True)
    for second in range(100):
        estimator.record_map_progress(second / 100, second)
    estimator.record_reduce_progress(0.0, 100)
    assert estimator.estimate() is None
    for second in range(1, 6):
        estimator.record_reduce_progress(second / 10, 100 + second)
    assert estimator.estimate().likely_s == pytest.approx(5)


@pytest.mark.parametrize("stalls_at", [0.5, 0.99, 1.0])
def test_estimate_is_withdrawn_during_a_stall(stalls_at):
    found = estimates(lambda at_s: min(stalls_at, at_s / 10), 30)
    assert 10 * stalls_at <= max(found) <= 10 * stalls_at + 4


def test_estimate_returns_after_a_stall():
    assert 39 in estimates(lambda at_s: (min(at_s, 10) + max(0, at_s - 30)) / 100, 40)
