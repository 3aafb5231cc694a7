"""Converting job results to tables."""

from __future__ import annotations

from datetime import date
from decimal import Decimal
from typing import Any, NamedTuple

import numpy as np
import pytest

from map_reduce.errors import OutputError
from map_reduce.writers.arrow_table import build_table, check_fits_table


class Place(NamedTuple):
    city: str
    year: int


@pytest.mark.parametrize(
    ("results", "columns"),
    [
        ({}, {"key": [], "value": []}),
        ({"a": 1, "b": None}, {"key": ["a", "b"], "value": [1, None]}),
        ({1: np.float64(0.5), 2: 3}, {"key": [1, 2], "value": [0.5, 3]}),
        (
            {("a", 1): (2, 3), ("b", 2): (4,)},
            {"key_0": ["a", "b"], "key_1": [1, 2], "value_0": [2, 4], "value_1": [3, None]},
        ),
        (
            {Place("a", 1): {"n": 1, "city": 2}, Place("b", 2): {"n": 3, "x": [1]}},
            {
                "city": ["a", "b"],
                "year": [1, 2],
                "n": [1, 3],
                "value_city": [2, None],
                "x": [None, [1]],
            },
        ),
        ({"a": [1, 2], "b": []}, {"key": ["a", "b"], "value": [[1, 2], []]}),
        (
            {date(2024, 2, 29): Decimal("1.50")},
            {"key": [date(2024, 2, 29)], "value": [Decimal("1.50")]},
        ),
        ({"a": {1: 2}}, {"key": ["a"], "1": [2]}),
    ],
)
def test_results_are_converted_to_expected_columns(
    results: dict[Any, Any], columns: dict[str, list[Any]]
) -> None:
    assert build_table([*results], [*results.values()]).to_pydict() == columns


@pytest.mark.parametrize(
    ("value", "fits"),
    [
        *[(1, True), ((1, "a"), True), ([1, None], True), ({"a": 1}, True), ("\ud83d", True)],
        *[(1 << 300, False), ((1, 1j), False), (object(), False), ([1, "a"], False)],
    ],
)
def test_result_that_fits_no_column_type_is_rejected(value: Any, fits: bool) -> None:
    if fits:
        assert check_fits_table("a", value) is value
    else:
        with pytest.raises(OutputError, match="It is 'a': "):
            check_fits_table("a", value)


@pytest.mark.parametrize("value", ["text", 1 << 300, object()])
def test_value_that_does_not_fit_its_column_is_reported_with_its_key(value: Any) -> None:
    with pytest.raises(OutputError, match=r"column 'value' cannot hold this value .* It is 3: "):
        build_table([0, 1, 2, 3, 4], [1, 2, 3, value, 5])
