"""``reduce`` and ``fold_by_key`` give the results of ``functools.reduce``."""

import functools
import logging
import math
import operator
from collections import Counter
from decimal import Decimal
from types import FunctionType

import pytest
from waiting import take_time

from map_reduce import Options, reducers
from map_reduce.client.reporting import fold_hint
from map_reduce.errors import ConfigError, FunctionError, InputError
from map_reduce.execution.pipeline.associativity import FoldIfAssociative, find_operation
from map_reduce.reducers.ready_made import MultiValueResult


def checksum(total, number):
    return (31 * total + number * number) % 1_000_003


def read_in_three_tasks(read, items, **options):
    third = len(items) // 3
    first = read(items[:third], options=Options(**options))
    return first.concat(read(items[third : 2 * third])).concat(read(items[2 * third :]))


@pytest.mark.workers
@pytest.mark.parametrize("options", [{}, {"seed": 1}, {"on_bad_record": "skip:1"}])
def test_function_that_is_not_associative_gets_the_values_in_order(read, options):
    numbers = read_in_three_tasks(read, range(900), **options)
    assert numbers.reduce(checksum, initial=7) == functools.reduce(checksum, range(900), 7)
    totals = numbers.map(lambda number: (number % 2, number)).fold_by_key(checksum)
    assert dict(totals) == {key: functools.reduce(checksum, range(key, 900, 2)) for key in (0, 1)}


def test_total_can_have_another_type_than_the_items(read):
    rows = read_in_three_tasks(read, [{"amount": amount} for amount in range(9)])
    assert rows.reduce(lambda total, row: total + row["amount"], initial=0) == 36


@pytest.mark.parametrize("associative", [None, True])
def test_reduce_keeps_the_order_and_uses_initial_once(read, associative):
    initial = ["first"]
    lists = read_in_three_tasks(read, range(200)).map(lambda number: [number])
    assert lists.reduce(operator.iadd, initial, associative=associative) == ["first", *range(200)]
    assert initial == ["first"]


class Tally:
    def __init__(self, total):
        self.total = total

    def __iadd__(self, other):
        self.total += other.total
        return self


TALLIES = [Tally(1), Tally(10), Tally(100)]
LOW, HIGH = Tally(0), Tally(0)
NOTHING = object()


@pytest.mark.parametrize("associative", [None, True])
@pytest.mark.parametrize("initial", [(), (Counter(),)])
def test_reduce_that_adds_in_place_does_not_change_shared_items(read, initial, associative):
    shared = [Counter(a=1), Counter(b=1)]
    counts = read_in_three_tasks(read, range(40)).map(lambda number: shared[number % 2])
    assert counts.reduce(operator.iadd, *initial, associative=associative) == {"a": 20, "b": 20}
    assert shared == [{"a": 1}, {"b": 1}]


@pytest.mark.workers
@pytest.mark.parametrize("arguments", [{"initial": Tally(0)}, {"associative": True}])
def test_reduce_that_adds_in_place_does_not_change_global_instances(read, arguments):
    tallies = read_in_three_tasks(read, range(300)).map(lambda number: TALLIES[number % 3])
    assert tallies.reduce(operator.iadd, **arguments).total == 11_100


def test_parallel_fold_does_not_change_a_later_item_that_it_has_returned(read):
    shared = [1]

    def extend(total, more):
        return operator.iadd(total, more) if total else more

    lists = read_in_three_tasks(read, [0, 1, 1] * 3).map(lambda flag: shared if flag else [])
    assert lists.reduce(extend, associative=True) == [1] * 6
    assert shared == [1]


@pytest.mark.workers
def test_reduce_keeps_the_identity_of_markers(read):
    ranks = {LOW: 0, HIGH: 1}
    levels = read(range(3000)).map(lambda number: HIGH if number == 0 else LOW)
    assert levels.reduce(lambda first, second: max(first, second, key=ranks.__getitem__)) is HIGH


def test_reduce_keeps_the_identity_of_a_sentinel_as_initial(read):
    def first(total, number):
        return number if total is NOTHING else total

    assert read([3, 4]).reduce(first, initial=NOTHING) == 3
    assert read([]).reduce(first, initial=NOTHING) is NOTHING


@pytest.mark.parametrize(
    ("function", "associative", "is_parallel"),
    [
        (max, None, True),
        (lambda a, b: a + b, None, True),
        (operator.xor, True, True),
        (operator.xor, None, False),
        (operator.add, False, False),
    ],
)
def test_only_an_associative_fold_runs_before_the_shuffle(
    read, monkeypatch, function, associative, is_parallel
):
    started = []
    numbers = read_in_three_tasks(read, range(20_000))
    monkeypatch.setattr(numbers._runner, "_on_start", started.append)
    expected = functools.reduce(function, range(20_000))
    assert numbers.reduce(function, associative=associative) == expected
    assert (started[0]._monitor.status().figures.shuffled_bytes < 10_000) == is_parallel


def add(total, number):
    """A docstring does not matter."""
    return total + number


@pytest.mark.parametrize(
    ("function", "operation"),
    [
        (operator.or_, "or"),
        (add, "add"),
        (lambda x, y: y + x, "add"),
        (lambda a, b: min(a, b), "min"),
        (lambda a, b: a + a, None),
        (lambda a, b: a - b, None),
        (lambda a, b: a + b + 1, None),
        (lambda a, b: a + len(b), None),
        (lambda a, b: max(a, b, key=abs), None),
        (FunctionType((lambda a, b: max(a, b)).__code__, {"max": operator.sub}), None),
        (functools.wraps(add)(lambda *both: 0), None),
    ],
)
def test_only_a_single_known_operation_is_recognised(function, operation):
    assert find_operation(function) == operation


@pytest.mark.parametrize(
    ("function", "values"),
    [
        (operator.add, [1, 2.5, True]),
        (operator.add, ["a", "b"]),
        (operator.add, [Decimal(1), 2]),
        (operator.add, [Counter(a=1), Counter()]),
        (operator.or_, [{1}, frozenset([2])]),
        (operator.or_, [{1: 1}, {1: 2}]),
        (max, [(1.5, "a"), (1.5, "b")]),
    ],
)
def test_known_operation_combines_common_types(function, values):
    combined = FoldIfAssociative(function, find_operation(function), ())("key", values)
    assert type(combined) is not MultiValueResult
    assert combined == functools.reduce(function, values)


class Mean(float):
    def __add__(self, other):
        return Mean((float(self) + float(other)) / 2)


@pytest.mark.parametrize(
    ("function", "items", "initial"),
    [
        (max, [1.0, 0.0, math.nan, 2.0, 0.0, 0.0], ()),
        (max, [{1}, {1}, {2}, {1, 3}, {1}, {1}], ()),
        (operator.add, [Counter(a=count) for count in (5, 5, -2, -2, 1, 1)], ()),
        (operator.add, [*map(Mean, range(6))], ()),
        (operator.add, [*range(6)], (Mean(0),)),
    ],
)
def test_known_operation_is_sequential_for_values_that_break_it(read, function, items, initial):
    folded = read_in_three_tasks(read, items).reduce(function, *initial)
    assert folded == functools.reduce(function, items, *initial)


def test_narrow_arrays_are_added_in_the_type_of_initial(read):
    np = pytest.importorskip("numpy")
    images = read_in_three_tasks(read, range(6)).map(lambda _: np.full(2, 200, np.uint8))
    assert images.reduce(operator.add, initial=np.zeros(2)).tolist() == [1200, 1200]


@pytest.mark.slow
@pytest.mark.workers
def test_timeout_applies_to_each_call_of_a_fold(read):
    def add_slowly(total, number):
        take_time(0.1)
        return total + number

    assert read(range(40), options=Options(timeout_s=1.5)).reduce(add_slowly) == 780


@pytest.mark.workers
@pytest.mark.parametrize("associative", [None, False])
def test_summary_suggests_associative_for_a_slow_fold(read, monkeypatch, caplog, associative):
    monkeypatch.setattr(fold_hint, "FOLDING_S_MIN", 0)
    monkeypatch.setattr(fold_hint, "FOLDING_FRACTION_MIN", 0)
    with caplog.at_level(logging.INFO, "map_reduce"):
        read(range(9)).reduce(checksum, associative=associative)
    assert ("reduce(checksum)" in caplog.text and "associative=True" in caplog.text) == (
        associative is None
    )


def test_summary_has_no_hint_for_a_quick_fold(read, caplog):
    with caplog.at_level(logging.INFO, "map_reduce"):
        read(range(9)).reduce(checksum)
    assert "associative=True" not in caplog.text


def test_associative_must_be_a_bool(read):
    with pytest.raises(ConfigError, match="True or False, got 'no'"):
        read([1]).reduce(max, associative="no")


def test_reduce_of_empty_input_returns_initial_or_raises(read):
    assert read([]).reduce(operator.add, initial=None) is None
    with pytest.raises(InputError, match=r"no items.*initial=0"):
        read([]).reduce(operator.add)


def test_reduce_error_names_its_step(read):
    with pytest.raises(TypeError, match=r"reduce\(add\) at test_folds") as caught:
        read([1, "a"]).reduce(operator.add)
    assert "lambda key, values" not in str(caught.value)


@pytest.mark.parametrize(
    ("function", "advice"),
    [
        (reducers.mean, r"aggregate\(total=\(lambda item: item, reducers.mean\)\)"),
        (sum, r"reduce_by_key\(reducers.sum\)"),
        (lambda word, values: 0, "belongs in reduce_by_key"),
        (lambda items: 0, r"takes \(items\)"),
    ],
)
def test_reduce_rejects_unsuitable_function_with_hint(read, function, advice):
    with pytest.raises(FunctionError, match=advice):
        read([1]).reduce(function)
