"""``distinct`` on dicts: equal rows have the same key, and common rows take a fast path."""

from datetime import date
from decimal import Decimal
from fractions import Fraction
from types import MappingProxyType

import pytest

from map_reduce import Options
from map_reduce.execution.operations.keys import make_flat_hashable, make_hashable
from map_reduce.execution.shuffle import keys

DAY = date(2026, 1, 1)


@pytest.mark.parametrize("is_cached", [False, True])
def test_equal_rows_are_merged_despite_column_order_and_numeric_type(read, is_cached):
    ones = (1, 1.0, True, Decimal("1.00"), Fraction(1))
    rows = [{"a": one, "b": other} for other in (None, DAY, "x") for one in ones]
    rows += [{"b": float("nan"), "a": one} for one in ones]
    rows += [dict(reversed(row.items())) for row in rows]
    found = read(rows, options=Options(cache=is_cached)).rebalance().distinct().collect()
    assert sorted(str(row["b"]) for row in found) == ["2026-01-01", "None", "nan", "x"]


def test_flattened_keys_are_equal_exactly_if_rows_are_equal():
    rows = [{}, {"a": 1}, {"b": 1}, {"a": None}, {"a": [1]}, {"a": (1,)}, {1: 1}, {1.0: True}, (1,)]
    rows += [{"a": 1, "b": 2}, {"b": 2, "a": 1}, {"b": 1, "a": 2}, {"a": {"b": None}}]
    rows += [MappingProxyType({"a": Fraction(1)})]
    for one in rows:
        assert [make_flat_hashable(one) == make_flat_hashable(row) for row in rows] == [
            one == row for row in rows
        ]
    assert keys.are_plain([make_flat_hashable({"a": 1, "b": None, "c": DAY})])


def test_row_key_format_stays_compatible_with_cache_entries():
    row = {"a": 1, "b": None, "c": 0.5}
    assert (
        make_hashable(row) == make_hashable(MappingProxyType(row)) == (dict, frozenset(row.items()))
    )


def test_cells_of_simple_row_are_not_canonicalized_individually(monkeypatch):
    key = make_hashable({"a": 1, "b": "x", "c": 0.5, "d": Decimal(1), "e": DAY})
    visited, form_of = [], keys.canonical_form
    monkeypatch.setattr(keys, "canonical_form", lambda part: visited.append(part) or form_of(part))
    form_of(key)
    assert visited == [*key]
