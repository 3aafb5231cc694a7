"""The sort order of keys and values is total, stable, and independent of the other values."""

from __future__ import annotations

import datetime
import functools
import math
import random
from decimal import Decimal
from fractions import Fraction
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from map_reduce.execution.shuffle.pairs import are_totally_ordered
from map_reduce.util.ordering import (
    IncomparableError,
    Ranked,
    choose_sort_key,
    in_order,
    less,
    rank,
)

NAN = float("nan")

few = settings(max_examples=max(1, (settings.default or settings()).max_examples // 3))
"""Settings for slow property tests: a third of the usual number of examples."""


class Pair(NamedTuple):
    left: object
    right: object


class Level:
    """A value that is ordered by ``level`` only."""

    def __init__(self, level, name):
        self.level, self.name = level, name

    def __lt__(self, other):
        return self.level < other.level


scalars = {
    "numbers": st.one_of(st.none(), st.integers(), st.booleans(), st.floats(), st.fractions()),
    "decimals": st.one_of(st.none(), st.integers(), st.floats(), st.decimals()),
    "ints": st.one_of(st.integers(), st.booleans()),
    "texts": st.one_of(st.none(), st.text()),
    "bytes": st.binary(),
    "dates": st.dates(),
}  # fmt: skip
kinds = {
    **scalars,
    "pairs": st.tuples(scalars["texts"], st.one_of(st.none(), st.floats(), st.integers())),
    "named": st.builds(Pair, st.text(max_size=1), st.integers(0, 1)),
    "of unequal length": st.lists(scalars["numbers"], max_size=3).map(tuple),
    "nested": st.tuples(st.tuples(st.none() | st.floats()), st.none() | st.binary(max_size=1)),
}
values_of_a_kind = st.sampled_from(sorted(kinds)).flatmap(lambda kind: st.lists(kinds[kind]))


def by_comparing(one, other):
    return -1 if less(one, other) else int(less(other, one))


@few
@given(values_of_a_kind)
def test_the_order_is_total_and_sorting_follows_it(values):
    for one in values:
        assert not less(one, one)
        for other in values:
            assert not (less(one, other) and less(other, one))
            for third in values[:5]:
                if not less(other, one) and not less(third, other):
                    assert not less(third, one)
    expected = sorted(values, key=functools.cmp_to_key(by_comparing))
    assert list(map(id, in_order(values))) == list(map(id, expected))


@few
@given(values_of_a_kind, st.integers())
def test_relative_order_of_two_values_is_independent_of_other_values(values, seed):
    ordered = in_order(values)
    chosen = random.Random(seed).sample(range(len(ordered)), len(ordered) // 2)
    part = [ordered[at] for at in sorted(chosen)]
    assert list(map(id, in_order(part))) == list(map(id, part))


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([3, None, 1.5], [None, 1.5, 3]),
        ([NAN, 1, -math.inf, math.inf], [-math.inf, 1, math.inf, NAN]),
        ([("b", 1), ("a", None), ("a", -5)], [("a", None), ("a", -5), ("b", 1)]),
        ([(1, NAN), (1, 2.0), (0, NAN)], [(0, NAN), (1, 2.0), (1, NAN)]),
        ([(1, 2), (1,), ()], [(), (1,), (1, 2)]),
        ([Decimal("nan"), Fraction(1, 2), 0.25], [0.25, Fraction(1, 2), Decimal("nan")]),
    ],
)
def test_none_comes_first_and_nan_last(values, expected):
    assert repr(in_order(values)) == repr(expected)


@pytest.mark.parametrize(
    ("values", "two"),
    [
        ([1, "a", 2], {1, "a"}),
        ([("x", 1), ("x", "y")], {("x", 1), ("x", "y")}),
        ([b"a", "a"], {b"a", "a"}),
        ([frozenset([1]), frozenset([2])], {frozenset([1]), frozenset([2])}),
        ([1j, 2j], {1j, 2j}),
        ([NAN, "a"], {NAN, "a"}),
    ],
)
def test_incomparable_values_are_named_in_the_error(values, two):
    with pytest.raises(IncomparableError) as caught:
        in_order(values)
    assert set(map(repr, caught.value.values)) == set(map(repr, two))
    assert "cannot be compared" in str(caught.value)


def test_sort_is_stable():
    levels = [Level(n % 3, n) for n in range(30)]
    assert [level.name for level in in_order(levels)] == [
        *range(0, 30, 3), *range(1, 30, 3), *range(2, 30, 3)
    ]  # fmt: skip
    words = ["bb", "a", "cc", "d"]
    assert in_order(words, len) == ["a", "d", "bb", "cc"]
    assert in_order(words, len, descending=True) == ["bb", "cc", "a", "d"]
    assert in_order([3, 1, 2], lambda n: None if n == 2 else n) == [2, 1, 3]


@pytest.mark.parametrize(
    ("values", "key"),
    [
        ([1, True], None),
        (["a", "b"], None),
        ([0.5, 1], None),
        ([0.5, NAN], rank),
        ([("a", 1), ("b", 0.5)], None),
        ([("a", NAN)], rank),
        ([("a", None)], rank),
        ([datetime.date(2020, 1, 1)], None),
        ([(datetime.datetime(2020, 1, 1), "a"), (datetime.date(2020, 1, 1), 0.5)], None),
        ([(datetime.date(2020, 1, 1), NAN)], rank),
        ([(datetime.date(2020, 1, 1), None)], rank),
        ([None], rank),
        ([1, Decimal(1)], rank),
        ([("a", ("b", [1]))], rank),
        ([None, Level(1, "a")], Ranked),
    ],
)
def test_fastest_valid_sort_key_is_chosen(values, key):
    assert choose_sort_key(values) is key


@pytest.mark.parametrize(
    "other",
    [datetime.date(2020, 1, 1), datetime.datetime(2020, 1, 1, tzinfo=datetime.timezone.utc)],
)
def test_tuples_with_incomparable_dates_raise_an_error_that_names_them(other):
    naive = datetime.datetime(2020, 1, 2)
    with pytest.raises(IncomparableError) as caught:
        in_order([("a", naive), ("a", other)])
    assert set(caught.value.parts) == {naive, other}


def test_tuple_keys_with_dates_are_grouped_before_they_are_sorted():
    assert not are_totally_ordered([("a", datetime.date(2020, 1, 1))])


def nested(depth, leaf):
    for _ in range(depth):
        leaf = (leaf, "x")
    return leaf


@pytest.mark.parametrize("depth", [30, 500, 5000])
@pytest.mark.long
def test_deeply_nested_values_are_compared_in_one_pass(depth):
    """Two passes per level would take 2 ** 30 steps, and recursion is limited to 1,000 levels."""
    values = [nested(depth, leaf) for leaf in (2, None, 1, NAN, None)]
    assert in_order(values) == [values[at] for at in (1, 4, 2, 0, 3)]
    assert less(values[2], values[0])
    assert not less(values[1], values[4])
    with pytest.raises(IncomparableError) as caught:
        in_order([*values, nested(depth, "a")])
    assert len(str(caught.value)) < 300


def test_self_referential_value_raises_recursion_error():
    endless = [1]
    endless.append(endless)
    with pytest.raises(RecursionError, match="nested more than"):
        in_order([endless, [1, endless]])


def library_type(library, name, **methods):
    """Create a fake numpy or pandas type, so that the tests do not need those libraries."""
    return type(name, (), {"__module__": f"{library}._libs", **methods})


NA = library_type("pandas", "NAType", __eq__=lambda self, _: self, __lt__=lambda self, _: self)()
NAT = library_type(
    "pandas", "NaTType", __eq__=lambda *_: False, __ne__=lambda *_: True, __lt__=lambda *_: False
)()


def test_pandas_na_sorts_first_and_nat_sorts_last():
    assert [*map(id, in_order([3, NA, None, 1, NA]))] == [*map(id, [None, NA, NA, 1, 3])]
    assert in_order([("b", 1), ("a", NA), ("a", 0)])[0][1] is NA
    day = datetime.date(2020, 1, 1)
    assert [*map(id, in_order([NAT, day, None]))] == [*map(id, [None, day, NAT])]
