"""The limits of a sort's sample of keys, and of a profile's sample of stacks."""

import os
import pickle
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from worker_fakes import Clock, as_list, catch, fail

from map_reduce.counters import PerTask, TaskFunction
from map_reduce.execution import profiler
from map_reduce.execution.batches import Batch
from map_reduce.execution.map import sort_sample
from map_reduce.execution.profiler import (
    Activity,
    Profile,
    TimeSampler,
    find_activity,
    running_user_frames,
)
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.util.environment import PACKAGE_FOLDER


@pytest.fixture
def clock(monkeypatch):
    """A fake clock whose ``alarm`` is the handler of the sample's time limit."""
    clock = Clock(monkeypatch)
    monkeypatch.setattr(
        sort_sample.signals,
        "alarm",
        lambda _, handler: nullcontext(setattr(clock, "alarm", handler)),
    )
    monkeypatch.setattr(
        sort_sample, "threading", SimpleNamespace(current_thread=bool, main_thread=bool)
    )
    return clock


def sample(function, *inputs, **options):
    """Return all sampled keys except the smallest, and whether the sample was cut short."""
    batches = [iter([Batch(records, records, records, 0)]) for records in inputs]
    sampled = sort_sample.sample_bounds(
        batches, LoadedFunctions(function, as_list, None), 99, **options
    )
    [bounds] = pickle.loads(sampled.pickled)
    assert len(bounds) == sampled.bounds
    return "".join(bounds), sampled.cut_short


class EmitsAtEnd(PerTask):
    def begin(self):
        seen = []
        return TaskFunction(
            lambda _, record: seen.append(record) or [],
            lambda: [("", 1), (f"<{''.join(seen)}>", 1)],
        )


def emit(key, record):
    return [(part, 1) for part in record]


def test_sample_takes_limited_records_and_pairs_from_each_input_in_turn(clock, monkeypatch):
    monkeypatch.setattr(sort_sample, "SAMPLE_RECORDS_MAX", 3)
    monkeypatch.setattr(sort_sample, "PAIRS_PER_RECORD_MAX", 2)
    assert sample(emit, ["abc"], "defg") == ("bdef", False)
    assert sample(EmitsAtEnd(), "ab", "cd") == ("<ab><cd>", False)
    monkeypatch.setattr(sort_sample, "SAMPLE_PAIRS_MAX", 3)
    assert sample(emit, "abc", "def") == ("bd", False)


def test_slow_sample_ends_as_soon_as_it_can_have_keys(clock):
    def take_time(*_):
        clock.elapsed_s += sort_sample.SAMPLE_S_MAX * 0.75

    assert sample(emit, ["", "", "", "ab", "c"], begin=take_time) == ("b", False)
    assert sample(EmitsAtEnd(), "abc", begin=take_time) == ("<ab>", False)


def test_alarm_interrupts_only_user_code_and_cuts_the_sample_short(clock):
    def alarm_at_third(number, batch, index):
        return index == 2 and clock.alarm()

    assert sample(lambda _, key: [(key, key == "c" and clock.alarm())], "abcd") == ("b", True)
    assert sample(emit, "abcd", begin=alarm_at_third) == ("bc", True)
    assert sample(EmitsAtEnd(), "abcd", begin=alarm_at_third) == ("", True)


def test_sample_raises_errors_of_the_node_and_names_first_records_of_incomparable_keys(clock):
    for error in (OSError(), MemoryError()):
        assert catch(sample, lambda _, record: fail(record), [error]) is error
    failure = catch(sample, emit, [[1], [1, 1], ["a"]])
    assert "1 is from the record [1]" in failure.where + failure.headline


def test_heavy_key_gets_its_own_range():
    for weights, ranges, bounds in (
        ([1] * 6, 3, "ce"),
        ([1, 1, 9, 1, 1, 1], 3, "cd"),
        ([9, 1, 1, 1, 1, 9], 6, "bdf"),
        ([1] * 6, 1, ""),
    ):
        assert sort_sample.choose_bounds([*"abcdef"], weights, ranges) == [*bounds]


def in_package(name):
    return os.path.join(PACKAGE_FOLDER, *name.split("/"))


def make_stack(*names, caller="execution/attempt.py"):
    frame = None
    for name in (None, *names):
        file = os.path.join("project", "job.py") if name else in_package(caller)
        frame = SimpleNamespace(
            f_back=frame, f_code=SimpleNamespace(co_name=name, co_filename=file, co_firstlineno=3)
        )
    return frame


def test_profile_keeps_the_innermost_frames_of_the_slowest_stacks(monkeypatch):
    monkeypatch.setattr(profiler, "DEPTH_MAX", 2)
    monkeypatch.setattr(profiler, "STACKS_MAX", 2)
    sampler = TimeSampler(Profile())
    samples = []
    steps = SimpleNamespace(sample=lambda frames, *rest: samples.append((len(frames), *rest)))
    sampler.start(0)
    for now_s, names in ((1, "z"), (3, "abc"), (2, "z"), (6, ["d;\udc80"]), (8, "bc")):
        sampler.sample(make_stack(*names), now_s, steps)
    sampler.sample(make_stack("convert", caller="readers/csv.py"), 20, steps)
    sampler.end()
    sampler.sample(make_stack("z"), 99, steps)
    assert sampler.profile.top_stacks() == (
        ("b (job.py:3);c (job.py:3)", 4),
        ("d,\\udc80 (job.py:3)", 3),
    )
    assert samples[3:] == [(3, False, 2), (2, True, 12)]
    assert running_user_frames(make_stack("a", caller="client/pool.py")) == []
    assert (
        find_activity([os.__file__, in_package("execution/calls/reorder_buffer.py")])
        is Activity.USER_CODE
    )
