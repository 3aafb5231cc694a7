"""Reducing or combining many groups in one call gives the results of a call for each group."""

import math
from datetime import date

import pytest

from map_reduce import reducers
from map_reduce.execution.shuffle.serialization import dumps
from map_reduce.util.native import compiled

RANKING = [reducers.min, reducers.max, reducers.top(2), reducers.bottom(2)]

ORDINARY = [
    [[3, 1, 2], [5], [2**70, -1]],
    [[0.0, -0.0, 1.5], [-0.0, 0.0]],
    [[(1, "b"), (1, "a"), (0, "c")], [(2, "")]],
    [[(0.0, date.max), (-0.0, date.max), (math.inf, date.min)]],
]

SPECIAL = [
    [[1.0], [2.0, math.nan, 3.0]],
    [[1], [None, 2]],
    [[1], [1, "a"]],
    [[1], [True, 1.0]],
    [[(1, 1.0)], [(1, 2.0), (1, math.nan), (1, 3.0)]],
    [[(1, 1)], [(1, 2), (1, None)]],
    [[(1, 1)], [(1, 2), (1, "a")]],
    [[(1, 1)], [(1, 2), (1,)]],
    [[(1, frozenset([1])), (1, frozenset([2]))]],
]


@pytest.mark.skipif(compiled is None, reason="needs the C extension")
@pytest.mark.parametrize("groups", ORDINARY)
@pytest.mark.parametrize("reducer", RANKING, ids=repr)
def test_bulk_ranking_equals_a_call_for_each_group(reducer, groups):
    expected = repr([reducer(0, values) for values in groups])
    assert repr(reducer.reduce_at_once([], groups)) == expected
    combined = reducer._combine_at_once(groups)
    # The stored size determines the orders of cached runs.
    assert dumps(combined) == dumps([reducer.combine(0, values) for values in groups])
    assert repr(reducer.reduce_at_once([], [[part] for part in combined])) == expected


@pytest.mark.parametrize("groups", SPECIAL)
@pytest.mark.parametrize("reducer", [*RANKING, reducers.sum], ids=repr)
@pytest.mark.sampled
def test_nan_none_and_mixed_types_need_a_call_for_each_group(reducer, groups):
    assert reducer.reduce_at_once([], groups) is None
    assert reducer._combine_at_once(groups) is None


def test_none_and_nan_in_tuples_keep_their_rank():
    values = [(1, 2.0), (1, math.nan), (1, 3.0)]
    assert reducers.max(0, values) is values[1]
    assert reducers.min(0, [(1, 2), (1, None)]) == (1, None)


@pytest.mark.skipif(compiled is None, reason="needs the C extension")
def test_only_sums_of_ints_are_combined_in_bulk():
    groups = [[1, 2], [2**70, 1]]
    assert reducers.sum._combine_at_once(groups) == [3, 2**70 + 1]
    assert reducers.sum.reduce_at_once([], groups) == [3, 2**70 + 1]
    assert reducers.sum._combine_at_once([[1e16, 1.0]]) is None


@pytest.mark.parametrize("groups", ORDINARY)
@pytest.mark.parametrize("reducer", [*RANKING, reducers.sum], ids=repr)
def test_subclass_of_built_in_reducer_is_called_for_each_group(reducer, groups):
    derived = object.__new__(type("Derived", (type(reducer),), {}))
    vars(derived).update(vars(reducer))
    assert derived.reduce_at_once([], groups) is None
    assert derived._combine_at_once(groups) is None
