"""Aggregating many groups in one batch gives the same results as one call per group."""

import decimal
import math
from decimal import Decimal
from itertools import product

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from map_reduce import reducers
from map_reduce.reducers.figures import Figure, FiguresReducer
from map_reduce.reducers.ready_made import MultiValueResult
from map_reduce.util.native import compiled

DECIMALS = [*map(Decimal, ["1.004", "-1.004", "-0", "1E+3", "9" * 28, "9" * 30, "NaN"])]
COLUMNS = [[1, -2, 1 << 70], DECIMALS, [0.1, 1e308, -0.0], [None, 1, 2], [True, 0.5, "a", None]]
GROUPS = st.sampled_from(COLUMNS).flatmap(
    lambda cells: st.lists(st.lists(st.sampled_from(cells), min_size=1, max_size=4), min_size=1)
)
REDUCERS = [reducers.sum, reducers.mean, reducers.count, reducers.count_distinct, reducers.first]


def make_reducer(reducer, skips_none=True):
    rows = Figure("rows", reducers.count, None, False, "")
    return FiguresReducer((Figure("figure", reducer, 0, skips_none, "a"), rows))


@given(GROUPS, st.sampled_from(REDUCERS), st.booleans(), st.sampled_from([4, 28]))
@example([[Decimal("9" * 30), Decimal("1.004")]], reducers.sum, True, 28)
@example([[Decimal("-0")], [Decimal("1E+3")]], reducers.sum, True, 28)
@example([[None], [1, None]], reducers.count, True, 28)
def test_batched_results_match_per_group_calls(cells, figure, skips_none, precision):
    reducer, keys = make_reducer(figure, skips_none), [*range(len(cells))]
    groups = [[(cell,) for cell in own] for own in cells]
    with decimal.localcontext(decimal.Context(prec=precision)):
        if (results := reducer.reduce_at_once(keys, groups)) is not None:
            assert repr(results) == repr([*map(reducer, keys, groups)])


def test_common_groups_are_reduced_in_one_batch():
    groups = [[(Decimal("1.5"),), (Decimal(2),)], [(Decimal(3),)]]
    results = make_reducer(reducers.sum).reduce_at_once(["a", "b"], groups)
    assert results == [{"figure": 3.5, "rows": 2}, {"figure": 3, "rows": 1}]


def test_user_functions_and_errors_fall_back_to_per_group_calls():
    calls = []

    class Own(reducers.Reducer):
        def __call__(self, key, values):
            calls.append(key)

    top = reducers.top(1, key=calls.append)
    nested = reducers.as_reducer({"best": {"one": top}})
    for figure in (lambda key, values: calls.append(key), top, nested, Own("own")):
        assert make_reducer(figure).reduce_at_once(["a"], [[(1,), (2,)]]) is None
    assert not calls
    assert make_reducer(reducers.sum).reduce_at_once(["a"], [[("text",)]]) is None


@pytest.mark.skipif(compiled is None, reason="needs the C extension")
@pytest.mark.parametrize("reducer", [reducers.sum, reducers.min, reducers.max])
def test_single_reducer_in_bulk_matches_per_group_calls(reducer):
    assert reducer.reduce_at_once("ab", [[0.5], [1.5]]) == [0.5, 1.5]
    cells = [0.1, 0.0, -0.0, 1e308, math.inf, -math.inf, math.nan, 1, True, "a", None]
    for first, *others in product(cells, repeat=3):
        groups = [[first], others]
        if (results := reducer.reduce_at_once("ab", groups)) is not None:
            assert repr(results) == repr([*map(reducer, "ab", groups)])


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("kind", [int, bool, float, Decimal])
@pytest.mark.parametrize(
    "own",
    [
        (reducers.mean,),
        (reducers.mean, reducers.sum),
        (reducers.mean, reducers.median),
        (reducers.mean, reducers.sum, reducers.median),
    ],
    ids=repr,
)
def test_aggregates_that_share_a_partial_result_keep_their_values(own, kind, order):
    reducer = FiguresReducer(tuple(Figure(repr(one), one, 0, True, "a") for one in own[::order]))
    cells = [kind(number % 5) for number in range(400)]
    rows = [*zip(cells)]

    def combine(values):
        combined = reducer.combine("key", values)
        return [*combined] if type(combined) is MultiValueResult else [combined]

    parts = combine([*combine(rows[:100]), *rows[100:200]]) + combine(rows[200:])
    assert reducer("key", parts) == {repr(one): one("key", cells) for one in own}
