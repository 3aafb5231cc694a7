"""A pandas Series is written as a list, with a warning if that loses meaningful labels."""

from collections.abc import Callable
from typing import Any

import pandas as pd
import pytest

from map_reduce.util.user_warnings import logged_warnings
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
    ("index", "warning_count"),
    [
        (pd.Index(["buy", "sell"]), 1),
        (pd.Index([2025, 2026], name="year"), 1),
        (pd.MultiIndex.from_tuples([(0, 0), (0, 1)]), 1),
        (pd.RangeIndex(2), 0),
        (pd.Index([7, 3], "uint8"), 0),
        (pd.Index([], object), 0),
    ],
)
@pytest.mark.sampled
def test_series_becomes_list_and_warns_once_about_labels(
    write: Callable[[list[Any]], Any], index: pd.Index, warning_count: int
) -> None:
    values = [*range(len(index))]
    series = pd.Series(values, index, "int64")
    with logged_warnings(raises=False) as log:
        written = write([("a", series), ("b", series)])
    assert written == write([("a", values), ("b", values)])
    texts = [text for _, text in log.as_tuple()]
    assert len(texts) == warning_count
    assert all("to_dict()" in text and "tolist()" in text for text in texts)
