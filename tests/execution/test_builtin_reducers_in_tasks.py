"""Built-in reducers match a sequential run, however the job is split into tasks."""

from __future__ import annotations

import datetime
import math
from collections import Counter
from decimal import Decimal
from fractions import Fraction

import pytest
from assembled import assemble
from execution_runs import attempt, folder, items_split, patch_everywhere, results_of, run_job
from hypothesis import example, given
from hypothesis import strategies as st

from map_reduce import reducers
from map_reduce.execution.user_code.functions import (
    LoadedFunctions,
    load_functions,
    sums_values,
)
from map_reduce.messages import MapWork, Skipping, WholeWork
from map_reduce.pickling import dumps

NAN = float("nan")
KEYS = st.sampled_from(["a", "b", 1, 1.0, True, None, NAN, (1, None)])
INTS = st.one_of(st.integers(), st.booleans())
FLOATS = st.one_of(
    st.floats(),
    st.sampled_from([0.1, 1e16, -1e16, 1.7e308, -1.7e308, 5e-324, -0.0, math.inf, -math.inf, NAN]),
)
NUMBERS = st.one_of(INTS, FLOATS)
DECIMALS = st.sampled_from([1, Decimal("0.1"), Decimal(1) / 3, Decimal(10) ** 27])
TEXTS = st.text(alphabet="ab", max_size=2)
PAIRS = st.tuples(st.sampled_from("ab"), st.one_of(st.none(), FLOATS, st.integers(0, 3)))

CASES = [
    (reducers.sum, INTS),
    (reducers.sum, NUMBERS),
    (reducers.sum, DECIMALS),
    (reducers.sum, st.fractions(max_denominator=99)),
    (reducers.count, st.one_of(NUMBERS, TEXTS, st.none(), PAIRS)),
    (reducers.mean, INTS.filter(lambda n: abs(n) < 1 << 900)),
    (reducers.mean, st.one_of(FLOATS, st.integers(-(1 << 60), 1 << 60))),
    (reducers.min, NUMBERS),
    (reducers.max, NUMBERS),
    (reducers.min, TEXTS),
    (reducers.max, PAIRS),
    (reducers.min, PAIRS),
    (reducers.top(2), st.one_of(INTS, FLOATS.filter(lambda x: x == x))),
    (reducers.bottom(3), PAIRS),
    (reducers.top(2, key=len), st.one_of(TEXTS, st.lists(INTS, max_size=3))),
    (reducers.first, NUMBERS),
    (reducers.last, st.one_of(NUMBERS, TEXTS)),
    (reducers.distinct, st.one_of(NUMBERS, TEXTS, st.none(), PAIRS)),
    (reducers.count_distinct, st.one_of(NUMBERS, TEXTS, PAIRS)),
    (reducers.collect, st.one_of(NUMBERS, TEXTS)),
]


def identity(index, pairs):
    return pairs


def normalize_nans(key):
    if isinstance(key, float) and key != key:
        return "NaN"
    return tuple(map(normalize_nans, key)) if type(key) is tuple else key


def sequential(records, reduce):
    groups = {}
    for pairs in records:
        for key, value in pairs:
            groups.setdefault(normalize_nans(key), []).append(value)
    return {key: reduce(key, values) for key, values in groups.items()}


def in_job(splits, reduce, partitions=1):
    loaded = load_functions(dumps((identity, reduce, None)))
    parts = run_job(loaded, [items_split(split) for split in splits], partitions)
    return {normalize_nans(key): value for part in parts for key, value in part}


def spelt(results):
    """Return the results as reprs, so that comparisons cover types, NaN and nested order."""
    return sorted((repr(key), repr(value)) for key, value in results.items())


@pytest.mark.long
@given(data=st.data())
def test_random_job_matches_sequential_run(data):
    check_a_job(*data.draw(st.sampled_from(CASES)), data)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reducer", "values"), CASES, ids=[f"{reducer!r}-{n}" for n, (reducer, _) in enumerate(CASES)]
)
@given(data=st.data())
def test_each_builtin_reducer_matches_sequential_run(reducer, values, data):
    check_a_job(reducer, values, data)


def check_a_job(reducer, values, data):
    split = st.lists(st.lists(st.tuples(KEYS, values), max_size=6), max_size=3)
    splits = data.draw(st.lists(split, max_size=3))
    partitions = data.draw(st.integers(1, 2))
    monkeypatch = pytest.MonkeyPatch()
    # Small thresholds make the combiner merge partial results with later values.
    with monkeypatch.context() as patch:
        patch_everywhere(
            patch,
            PAIRS_PER_SWEEP=data.draw(st.sampled_from([1, 3, 1 << 18])),
            CHUNK_PAIRS_MAX=3,
            EARLY_PAIRS_MIN=data.draw(st.sampled_from([2, 1 << 11])),
            EARLY_PAIRS_PER_KEY=0,
        )
        patch_everywhere(patch, UNCOMBINED_VALUES_MAX=data.draw(st.integers(1, 4)))
        got = in_job(splits, reducer, partitions)
    records = [record for split in splits for record in split]
    assert spelt(got) == spelt(sequential(records, reducer))


@pytest.mark.long
@given(st.lists(st.lists(NUMBERS, min_size=1), min_size=1, max_size=5))
@example([[1.7e308, 1.7e308], [-1.7e308]])
@example([[1.7e308], [1.7e308]])
@example([[0.1] * 10, [1 << 60, 0.1]])
@example([[math.inf], [-math.inf]])
def test_float_sum_equals_correctly_rounded_exact_sum(parts):
    values = [value for part in parts for value in part]
    floats = [value for value in values if isinstance(value, float)]
    got = reducers.sum("k", [reducers.sum.combine("k", part) for part in parts])
    if not floats:
        assert got == sum(values)
        assert type(got) is int
    elif not all(map(math.isfinite, floats)):
        assert repr(got) == repr(sum(value for value in floats if not math.isfinite(value)))
    else:
        exact = sum(map(Fraction, values))
        try:
            expected = float(exact)
        except OverflowError:
            expected = math.inf if exact > 0 else -math.inf
        assert repr(got) == repr(expected)


def test_mean_is_correct_when_sum_overflows_float():
    assert reducers.mean("k", [1.7e308, 1.7e308]) == 1.7e308
    assert reducers.mean("k", [math.inf, 1.0]) == math.inf


def test_combined_map_outputs_are_small():
    pairs = [("k", n / 3) for n in range(10_000)]
    for reducer, bytes_max in [
        (reducers.sum, 300),
        (reducers.mean, 300),
        (reducers.count, 200),
        (reducers.min, 200),
        (reducers.top(3), 300),
        (reducers.last, 200),
    ]:
        functions = assemble(identity, reducer, None)
        with folder() as here:
            outcome, _ = attempt(MapWork(items_split([pairs]), 1), functions, here / "out")
        assert sum(outcome.sizes) < bytes_max, reducer


@pytest.mark.parametrize("combine", [None, "the same"])
def test_sum_and_count_are_accumulated_incrementally(combine):
    for reducer in (reducers.sum, reducers.count):
        functions = assemble(identity, reducer, combine and reducer)
        assert sums_values(functions)
    assert sums_values(LoadedFunctions(identity, max, reducers.sum))
    assert not sums_values(assemble(identity, reducers.min, None))
    # An explicit combiner takes precedence.
    assert assemble(identity, reducers.sum, max).combine is max


def broken_pairs(kind):
    given = {"none": None, "text": ["ab"], "three": [(1, 2, 3)], "list key": [([], 1)], "int": 7}
    return lambda index, item: given[kind]


@pytest.mark.parametrize("kind", ["none", "text", "three", "list key", "int"])
def test_count_reducer_reports_same_bad_pair_errors_as_custom_reducer(kind):
    failures = []
    for reducer in (reducers.count, lambda key, values: len(values)):
        functions = assemble(broken_pairs(kind), reducer, None)
        with folder() as here:
            outcome, _ = attempt(MapWork(items_split(["x"]), 2), functions, here / "out")
        failures.append((outcome.failure.kind, outcome.failure.message))
    assert failures[0] == failures[1]


def test_count_reducer_accepts_list_pairs_and_unpicklable_values():
    pairs = [["a", 1], ("a", lambda: 0), ("b", None)]
    functions = assemble(lambda index, item: list(pairs), reducers.count, None)
    with folder() as here:
        outcome, path = attempt(WholeWork(items_split([0])), functions, here / "out")
        assert dict(results_of(outcome, path)) == {"a": 2, "b": 1}


@pytest.mark.parametrize(
    ("reducer", "values", "said"),
    [
        (reducers.sum, [1, None], "reducers.sum: the value None of key 'k', of type NoneType"),
        (reducers.sum, [1, "2"], "the value '2' of key 'k', of type str, cannot be added up"),
        (reducers.mean, [[1], [2]], r"reducers.mean: the value \[1\] of key 'k', of type list"),
        (reducers.sum, [(0.5, 1), (2.5, 1)], "of type tuple, cannot be added up; .* combine="),
        (reducers.sum, [Counter("a")], "of type Counter, cannot be added up; .* combine="),
        (reducers.sum, [0.5, Decimal(1)], "'k', of type Decimal, cannot be added to float"),
        (
            reducers.min,
            [2, "b"],
            "reducers.min: among the values of key 'k', .* cannot be compared",
        ),
        (reducers.max, [None, 1], "reducers.max: the value None of key 'k'.* cannot be ordered"),
        (
            reducers.top(1),
            [1, NAN],
            r"reducers.top\(1\): the value nan of key 'k'.* cannot be ranked",
        ),
        (reducers.distinct, [1, [2]], r"reducers.distinct: the value \[2\] of key 'k'.*unhashable"),
        (reducers.max, [frozenset([1]), frozenset([2])], "cannot be compared"),
    ],
    ids=str,
)
def test_invalid_value_raises_reduce_error_regardless_of_splits(reducer, values, said):
    for splits in ([values], [[value] for value in values]):
        items = [items_split([[("k", value) for value in split]]) for split in splits]
        functions = assemble(identity, reducer, None)
        with pytest.raises(AssertionError, match=rf"(?s)ReduceError.*TypeError: .*{said}"):
            run_job(functions, items, 1)


def test_key_with_invalid_value_can_be_skipped():
    functions = assemble(identity, reducers.mean, None)
    pairs = [("a", 1), ("b", 2), ("a", None), ("b", 4), ("a", 3)]
    with folder() as here:
        work = WholeWork(items_split([pairs]))
        outcome, path = attempt(work, functions, here / "out", skipping=Skipping(5))
        assert results_of(outcome, path) == [("b", 3)]
    [skipped] = outcome.tally.skipped
    assert skipped.where == "key 'a'"


def test_values_that_only_support_addition_are_added_in_order():
    day = datetime.timedelta(days=1)
    splits = [[[("t", day), ("d", Decimal(1) / 3)]], [[("t", day), ("d", Decimal(10) ** 27)]]]
    assert in_job(splits, reducers.sum) == {"t": 2 * day, "d": Decimal(1) / 3 + Decimal(10) ** 27}
    assert in_job(splits, reducers.mean)["t"] == day
