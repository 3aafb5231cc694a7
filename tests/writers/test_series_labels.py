"""A pandas Series is written as a list, unless that would lose meaningful labels."""

from collections.abc import Callable
from typing import Any

import pandas as pd
import pytest

from map_reduce.errors import OutputError
from map_reduce.writers.arrow_table import build_table
from map_reduce.writers.formats import item_encoder
from map_reduce.writers.items import items_to_table

WRITERS = {
    "csv": lambda cells: [item_encoder("csv")({"a": cell}) for cell in cells],
    "jsonl": lambda cells: [*map(item_encoder("jsonl"), cells)],
    "nested": lambda cells: items_to_table([{"a": {"b": cell}} for cell in cells]),
    "table": items_to_table,
    "job": lambda cells: build_table(range(len(cells)), cells),
}


@pytest.mark.parametrize("write", WRITERS.values(), ids=WRITERS)
@pytest.mark.parametrize(
    ("index", "has_labels"),
    [
        (pd.Index(["buy", "sell"]), True),
        (pd.Index([2025, 2026], name="year"), True),
        (pd.MultiIndex.from_tuples([(0, 0), (0, 1)]), True),
        (pd.RangeIndex(2), False),
        (pd.Index([7, 3], "uint8"), False),
        (pd.Index([], object), False),
    ],
)
@pytest.mark.sampled
def test_series_becomes_list_unless_it_has_labels(
    write: Callable[[list[Any]], Any], index: pd.Index, has_labels: bool
) -> None:
    values = [*range(len(index))]
    series = pd.Series(values, index, "int64")
    if has_labels:
        with pytest.raises(OutputError, match=r"to_dict\(\).*tolist\(\)"):
            write([("a", series), ("b", series)])
    else:
        assert write([("a", series), ("b", series)]) == write([("a", values), ("b", values)])
