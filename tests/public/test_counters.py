"""Tests user counters outside of tasks: names, increments and thread safety."""

from __future__ import annotations

import doctest
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from map_reduce import counter, counters
from map_reduce.counters import NAME_CHARACTERS_MAX, counting
from map_reduce.errors import CounterError
from map_reduce.messages import COUNT_MAX, COUNTERS_MAX


def test_doctests_pass() -> None:
    failed, attempted = doctest.testmod(counters)
    assert attempted
    assert not failed


def test_counting_outside_task_is_a_no_op() -> None:
    counter("x").add(3)
    with counting() as counted:
        pass
    assert counted == {}


def test_nested_counting_contexts_collect_separately() -> None:
    kept = counter("kept")
    with counting() as outer:
        kept.add()
        with counting() as inner:
            kept.add(5)
            kept.add(-7)
        kept.add(True)
    kept.add(100)
    assert (outer, inner) == ({"kept": 2}, {"kept": -2})


def test_a_counter_can_be_pickled() -> None:
    copy = pickle.loads(pickle.dumps(counter("x")))
    with counting() as counted:
        copy.add()
    assert (repr(copy), counted) == ("counter('x')", {"x": 1})


@pytest.mark.parametrize("name", ["", "x" * (NAME_CHARACTERS_MAX + 1), 3, None, b"x", "a\nb"])
def test_invalid_counter_names_are_rejected(name: str) -> None:
    with pytest.raises(CounterError, match="counter's name"):
        counter(name)


@pytest.mark.parametrize("amount", [1.0, "1", None])
def test_non_integer_amounts_are_rejected(amount: int) -> None:
    with pytest.raises(CounterError, match=r"counter\('x'\) was given .* whole numbers"):
        counter("x").add(amount)


def test_counter_value_is_limited_to_62_bits() -> None:
    with counting() as counted:
        counter("x").add(COUNT_MAX)
        with pytest.raises(CounterError, match="62 bits"):
            counter("x").add()
        counter("y").add(-COUNT_MAX)
    assert counted == {"x": COUNT_MAX, "y": -COUNT_MAX}


def test_existing_counters_still_work_after_counter_limit_is_reached() -> None:
    with counting() as counted:
        for number in range(COUNTERS_MAX):
            counter(f"c{number}").add()
        with pytest.raises(CounterError, match="one counter too many: a job can have at most 100"):
            counter("more").add()
        counter("c7").add()
    assert len(counted) == COUNTERS_MAX
    assert counted["c7"] == 2


def test_counting_from_user_threads_is_exact() -> None:
    def count(_: int) -> None:
        for _ in range(200):
            counter("x").add()

    with counting() as counted, ThreadPoolExecutor(8) as pool:
        list(pool.map(count, range(40)))
    assert counted == {"x": 8000}


def test_counting_in_thread_with_ambiguous_attempt_raises() -> None:
    errors: list[CounterError] = []

    def stray() -> None:
        try:
            counter("x").add()
        except CounterError as error:
            errors.append(error)

    def other() -> None:
        with counting():
            thread = threading.Thread(target=stray)
            thread.start()
            thread.join()

    with counting() as counted:
        thread = threading.Thread(target=other)
        thread.start()
        thread.join()
    assert "unclear which attempt counts" in str(errors[0])
    assert counted == {}
