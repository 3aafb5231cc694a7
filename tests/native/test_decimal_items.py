"""Tests how the C extension pickles Decimals for the shuffle."""

import pickle
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.util.native import compiled

pytestmark = pytest.mark.skipif(compiled is None, reason="there is no compiled part")


@given(st.lists(st.decimals(places=3, min_value=-(10**40), max_value=10**40), max_size=5))
def test_segment_with_decimals_loads_same_as_with_pickle(numbers):
    values = [*numbers, *map(Decimal, ["-0", "1E+3", "sNaN", "-Inf"]), (1, Decimal("1.50"))]
    lists = [*range(len(values))], [], values
    data = compiled.dump_lists(lists)
    assert repr(compiled.load_lists(data)) == repr(pickle.loads(data)) == repr(lists)
    assert all(compiled.load_lists(data[:end]) is None for end in range(len(data)))


def test_long_decimals_and_subclasses_fall_back_to_pickle():
    class Price(Decimal):
        pass

    for value in (Decimal("1" * 256), Price(1)):
        assert compiled.dump_lists(([1], [], [value])) is None


def test_decimals_are_accepted_as_values_but_not_as_keys():
    assert compiled.Pairs(False).add([(1, Decimal(1))]) is None
    assert compiled.Pairs(False).add([((Decimal(1),), 1)]) == 0
    assert not compiled.Pairs(False).take(compiled.dump_lists(([Decimal(1)], [], [1])))


def test_c_extension_leaves_decimal_items_and_results_to_pickle():
    assert compiled.dump_lists(([1], [Decimal(1)])) is None
    assert compiled.Pairs().dumped([Decimal(1)]) is None


def test_grouping_preserves_decimal_digits_and_distinct_nans():
    texts = ["NaN", "NaN", "1.0", "1.00", "1234.567", "1234.5678", *map(str, range(3000))] * 2
    pairs = compiled.Pairs(False)
    assert pairs.add([(1, Decimal(text)) for text in texts]) is None
    pairs.group(False)
    _, [values] = pairs.groups(0, 1, len(texts))
    assert [*map(str, values)] == texts
    assert values[0] is not values[1]
