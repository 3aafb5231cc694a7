"""The boundaries of the rules for jobs that run out of memory."""

import math

from msgspec.structs import replace
from simulated_workers import FAILED

from map_reduce.messages.tally import BadRecord, Suspect
from map_reduce.workers.pool.memory_pressure import (
    HOLD_S_MIN,
    SMALL_WORKER_BYTES,
    Kill,
    MemoryPressure,
    blame_leak,
)


def test_lowered_limit_is_at_least_one_and_rises_after_each_hold():
    for tasks, start in [(-1, 1), (0, 1), (1, 1), (5, 5)]:
        for run_s, hold_s in [(1, HOLD_S_MIN), (10, 40)]:
            pressure = MemoryPressure()
            assert (pressure.get_limit(0), pressure.is_held(0)) == (math.inf, False)
            pressure.lower(tasks, 100, run_s)
            times_s = [100, 99 + hold_s, 100 + hold_s, 100 + 3 * hold_s]
            assert [*map(pressure.get_limit, times_s)] == [start, start, start + 1, start + 9]
            assert [*map(pressure.is_held, times_s)] == [True, True, False, False]


def test_wait_doubles_up_to_maximum_only_for_same_competing_rivals():
    pressure = MemoryPressure()
    steps = [("a", True, wait_s) for wait_s in (15, 30, 60, 120, 240, 480, 960, 960)]
    steps += [("b", True, 15), ("bc", True, 30), ("c", False, 15)]
    now_s = 0
    for rivals, compete, wait_s in steps:
        pressure.await_rivals(rivals, now_s, compete=compete)
        pressure.await_rivals(rivals, now_s + 1, compete=compete)
        assert (pressure.rivals, pressure.rivals_compete) == (set(rivals), compete)
        now_s += wait_s
        assert pressure.awaits_rivals(now_s - 1)
        assert not pressure.awaits_rivals(now_s)


def test_other_workers_are_comparable_by_largest_size_or_by_sum():
    for sizes, expected in [([200], False), ([201], True), ([200] * 3, False), ([151] * 4, True)]:
        assert Kill(300, [], {"b": sizes}, 9999).has_comparable_rivals == expected
        assert Kill(0, [50], {"b": sizes}, 350 + sum(sizes)).has_comparable_rivals == expected
        assert Kill(600, sizes, {}, 9999).has_comparable_siblings == expected
    rivals = {"small": [SMALL_WORKER_BYTES], "large": [SMALL_WORKER_BYTES, 1]}
    assert Kill(0, [], rivals, 0).large_rivals == {"large"}


def test_key_is_excused_only_if_leak_exceeds_free_and_negligible_memory():
    failed = replace(FAILED, suspect=Suspect("reduce", 7, BadRecord("", "", "")), records_max=3)
    for leaked_mb, used_mb, expected in [
        (64, 790, (7, 0, 3)),
        (100, 790, (7, 100, 0)),
        (101, 790, (-1, 101, 0)),
        (300, 500, (7, 300, 0)),
        (301, 500, (-1, 301, 0)),
    ]:
        blamed = blame_leak(failed, leaked_mb << 20, used_mb << 20, 800 << 20)
        assert (blamed.suspect.position, blamed.leaked_bytes >> 20, blamed.records_max) == expected
