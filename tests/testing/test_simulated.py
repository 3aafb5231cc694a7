"""Tests running a user's job on the simulated cluster, and the reporting of its errors."""

from __future__ import annotations

import re
import threading
from contextlib import contextmanager

import pytest

from map_reduce import counter
from map_reduce.errors import FunctionError
from map_reduce.execution.reduce import grouping
from map_reduce.execution.shuffle.tables import PackedPairs
from map_reduce.testing import sequential, simulate
from map_reduce.testing.virtual_cluster.plan import generate_plan
from simulation.jobs.mutants import mutated

LINES = [f"a b{number % 3} c{number}" for number in range(40)]


def words(number, line):
    counter("lines").add()
    return [(word, 1) for word in line.split()]


def total(word, counts):
    counter("words").add()
    return sum(counts)


@pytest.mark.long
def test_result_and_counters_match_sequential_run():
    simulated = simulate(LINES, words, total, seeds=range(12))
    assert simulated.result == sequential(LINES, words, total)
    assert simulated.runs == 12
    assert simulated.faults > 12
    assert simulated.takeovers >= 1
    assert simulated.attempts > 40


def by_one_key(number, value):
    return [("a", value)]


def added(key, values):
    return sum(values)


@pytest.mark.long
def test_map_rerun_for_exact_float_sum_is_not_a_violation():
    simulated = simulate([1e16, *[1] * 39], by_one_key, added, seeds=range(0, 30, 3))
    assert simulated.result == {"a": 1e16}
    assert simulated.takeovers >= 1


@pytest.mark.parametrize("data", [[], ["one line"], {"x": "a b", "y": "b"}, iter(["a", "b", "a"])])
def test_every_kind_of_item_input_can_be_simulated(data):
    copy = data if isinstance(data, dict) else list(data)
    data = copy if isinstance(data, dict | list) else iter(copy)
    simulated = simulate(data, words, total, total, seeds=range(3))
    assert simulated.result == sequential(copy, words, total)


@pytest.mark.long
def test_sorted_job_stays_sorted_under_node_failures():
    def spread(number, line):
        return [(f"{number * 7919 % 1009:04}{word}", number) for word in line.split()]

    def collect(key, values):
        return list(values)

    simulated = simulate(LINES, spread, collect, sort=True, seeds=range(12))
    assert list(simulated.result) == sorted(simulated.result)
    assert simulated.takeovers >= 1
    with pytest.raises(AssertionError, match="not sorted by key"), unsorted():
        simulate(LINES, spread, collect, sort=True, seeds=range(3))


@contextmanager
def unsorted():
    """Disable key sorting in reduce tasks."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(grouping, "sorted_keys", list)
        patch.setattr(grouping, "_try_to_sort", lambda pairs: True)
        patch.setattr(PackedPairs, "take", lambda pairs, segment: False)
        yield


def test_results_larger_than_message_limit_are_returned_intact():
    def long(word, counts):
        return word * 200_000

    simulated = simulate(LINES[:3], words, long, seeds=[1, 2])
    assert len(simulated.result["a"]) == 200_000


@pytest.mark.long
def test_stateful_function_is_detected():
    def numbered(number, line, seen=[0]):  # noqa: B006  that is the mistake
        seen[0] += 1
        return [(line, seen[0])]

    def first(line, numbers):
        return numbers[0]

    with pytest.raises(AssertionError) as raised:
        simulate(LINES, numbered, first, seeds=range(6, 20))
    reported = str(raised.value)
    assert re.match(
        r"seed \d+: the answer differs from the sequential run: \d+ keys wrong", reported
    )
    assert "without any node fault" in reported
    seed = int(re.search(r"again: simulate\(..., seeds=\[(\d+)\]\)", reported)[1])
    with pytest.raises(AssertionError, match=f"seed {seed}: the answer"):
        simulate(LINES, numbered, first, seeds=[seed])


@pytest.mark.long
def test_counters_that_differ_are_reported():
    def uneven(number, line, seen=[]):  # noqa: B006
        counter("new").add(not seen)
        seen.append(number)
        return [(line, 1)]

    with pytest.raises(AssertionError, match=r"the counters differ .*1 keys wrong: 'new'"):
        simulate(LINES, uneven, total, seeds=range(9))


@pytest.mark.long
def test_the_smallest_failing_set_of_faults_is_reported():
    plans = [plan for plan in map(generate_plan, range(0, 60, 3)) if plan.submitted and plan.acts]
    with mutated("nobody-takes-over"), pytest.raises(AssertionError) as raised:
        simulate(LINES, words, total, seeds=[plan.seed for plan in plans])
    reported = str(raised.value)
    assert "the job has not ended" in reported
    assert re.search(r"with only these faults.*:\n  +\d+\.\d\d s: \w+ the master", reported)


def test_user_function_exception_is_raised():
    with pytest.raises(ZeroDivisionError):
        simulate([1, 0], lambda n, x: [(1 // x, 1)], total)


@pytest.mark.long
def test_function_that_raises_only_in_workers_fails_simulation():
    here = []

    def once(number, line):
        here.append(line)
        if len(here) > 1 and here[0] != LINES[0]:
            raise ValueError("a second record")
        return [(line, 1)]

    with pytest.raises(
        AssertionError, match=r"seed \d+: the job has failed: (?s:.*)a second record"
    ):
        simulate(LINES, once, total, seeds=range(9))


def test_unpicklable_function_raises_clear_error():
    lock = threading.Lock()
    with pytest.raises(FunctionError, match="map cannot be sent to workers"):
        simulate(["a"], lambda n, x: [(lock.locked(), 1)], total)


@pytest.mark.long
def test_duplicate_attempt_does_not_touch_other_attempts_files():
    simulated = simulate([1e16, *[1] * 39], by_one_key, added, seeds=[20920])
    assert simulated.result == {"a": 1e16}
