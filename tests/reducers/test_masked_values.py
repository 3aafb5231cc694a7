"""The position of a masked element does not change a result, and its hidden value is not used."""

from itertools import permutations

import numpy as np
import pytest

from map_reduce import maps, reducers
from map_reduce.util.ordering import in_order

MASKED = np.ma.masked


@pytest.mark.parametrize("masked", [MASKED, np.ma.array(9, mask=True)])
@pytest.mark.parametrize(
    ("reducer", "expected"),
    [(reducers.min, 1), (reducers.max, 3), (reducers.median, 2), (reducers.top(3), [3, 1])],
)
def test_comparing_reducer_skips_masked_element(masked, reducer, expected):
    for values in permutations([masked, 1, 3]):
        assert reducer("key", [*values]) == expected


@pytest.mark.parametrize("reducer", [reducers.min, reducers.median, reducers.sum, reducers.mean])
def test_result_of_only_masked_elements_is_masked(reducer):
    assert reducer("key", [MASKED, MASKED]) is MASKED


def test_masked_element_sorts_before_numbers():
    first, *numbers = in_order([3, MASKED, 1, 2])
    assert first is MASKED
    assert numbers == [1, 2, 3]


def test_masked_number_field_gives_no_pair():
    row = {"city": "Rome", "amount": np.ma.array(9, mask=True)}
    assert [*maps.fields("city", number="amount")(0, row)] == []
