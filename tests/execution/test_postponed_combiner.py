"""Shared tasks send their values uncombined, and the reduce task combines them by split."""

import pytest

from map_reduce.errors import CombineError
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.map.collectors.postponing import Uncombined, combine_before


def test_combiner_gets_the_values_of_each_shared_split_in_one_call():
    reduce = combine_before(lambda key, values: values, lambda key, values: tuple(values))
    shared = [Uncombined(0, [1, 2]), Uncombined(0, [3]), Uncombined(1, [4, 5])]
    assert reduce("key", [*shared, 6, 7, Uncombined(4, [8])]) == [(1, 2, 3), (4, 5), 6, 7, 8]


def test_error_of_a_postponed_call_belongs_to_the_combiner():
    reduce = combine_before(lambda key, values: values, lambda key, values: 1 / 0)
    with pytest.raises(UserCodeFailure) as caught:
        reduce("key", [Uncombined(0, [1, 2])])
    assert caught.value.kind is CombineError
