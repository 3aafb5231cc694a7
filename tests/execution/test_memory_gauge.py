"""The thresholds at which a task spills, with simulated memory usage."""

from types import SimpleNamespace

import pytest
from shuffle_fakes import FakeGauge

from map_reduce.execution.shuffle import memory


class Process:
    """A process whose gauge has measured it once. The default step is 1,024 bytes."""

    def __init__(self, used=1000, bound=8192, is_low=False):
        self.used = used
        self.gauge = memory.MemoryGauge(bound, lambda: self.used, lambda: is_low)
        assert not self.gauge.is_over()

    def is_over_at(self, used):
        self.used = used
        return self.gauge.is_over()


@pytest.fixture(autouse=True)
def trims(monkeypatch):
    calls = []
    monkeypatch.setattr(memory, "trim_heap", lambda: calls.append("trim"))
    return calls


def test_limit_is_the_bound_but_at_least_one_step_above_the_start():
    huge = 1 << 40
    for used, bound, limit in [
        (0, 8192, 8192),
        (8000, 8192, 9024),
        (huge, huge, huge + memory.STEP_BYTES_MAX),
    ]:
        process = Process(used, bound)
        assert not process.is_over_at(limit)
        assert process.is_over_at(limit + 1)


def test_limit_follows_the_usage_after_each_spill(trims):
    process = Process()
    for used, limit in [(9000, 10_024), (100, 8192)]:
        process.used = used
        process.gauge.record_spill()
        assert process.gauge.growth() == 0
        assert not process.is_over_at(limit)
        assert process.is_over_at(limit + 1)
    assert len(trims) == 2


def test_low_machine_memory_causes_spill_after_one_step_of_growth():
    for used, is_low, expected in [(2025, True, 2), (2024, True, 0), (2025, False, 0)]:
        process = Process(is_low=is_low)
        checks = range(2 * memory.CHECKS_PER_MACHINE_CHECK)
        assert sum(process.is_over_at(used) for _ in checks) == expected


def test_process_is_measured_only_after_enough_bytes():
    process = Process()
    assert not process.gauge.should_spill_after(1000)
    process.used = 9000
    assert [process.gauge.should_spill_after(4) for _ in range(6)] == [False, False, True] * 2


def test_headroom_starts_one_step_below_the_limit(trims):
    process = Process()
    for used, expected in [(7168, True), (7169, False)]:
        process.used = used
        assert process.gauge.has_headroom() is expected
        assert process.gauge.growth() == 0
    assert len(trims) == 2


def test_growth_is_reported_once_as_fraction_of_the_bound():
    process = Process()
    process.is_over_at(3048)
    assert [process.gauge.growth(), process.gauge.growth()] == [0.25, 0]


def test_growth_limit_is_relative_to_the_first_baseline():
    measure = iter([1000, 5000, 5000]).__next__
    for growth, bound in [(24, 1024), (48, 1048), (9000, 8192)]:
        gauge = memory.MemoryGauge(8192, measure)
        gauge.limit_growth(growth)
        assert gauge.bound_bytes == bound


def test_batch_size_adapts_to_growth():
    steps = [(0, 16), (1 / 64, 16), (1 / 16, 16), (0.015, 20), (0.07, 5), (1, 1), (1, 1)]
    gauge = SimpleNamespace(is_over=bool, growth=(growth for growth, _ in steps).__next__)
    sizer = memory.BatchSizer(gauge, 8, 20)
    for _, size in steps:
        assert not sizer.advance(sizer.size)
        assert sizer.size == size


def test_memory_is_checked_after_each_full_batch():
    sizer = memory.BatchSizer(FakeGauge(1), 9, 3)
    assert [sizer.advance(1) for _ in range(6)] == [False, False, True] * 2


def test_spill_threshold_is_half_of_the_smaller_quota(monkeypatch):
    monkeypatch.setattr(memory, "get_machine_memory", lambda: 800 << 20)
    for limit, slots, expected in [(0, 0, 400), (0, 4, 100), (60, 4, 30), (600, 4, 100)]:
        assert memory.spill_threshold(limit, slots) == expected << 20
