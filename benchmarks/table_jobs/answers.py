"""Compare answers, which are folders of Parquet files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

TOLERANCE = 1e-9
"""The allowed error of a float, since the order of addition varies. It is absolute below 1."""


def are_equal(folder: Path, expected_folder: Path) -> bool:
    """Return whether two answers have the same columns and rows, in any order of the rows.

    Types can differ. For example, pandas uses floats for a column of ints with missing values.
    """
    table, expected = pq.read_table(folder), pq.read_table(expected_folder)
    if table.column_names != expected.column_names or len(table) != len(expected):
        return False
    try:
        table = table.cast(expected.schema)
    except pa.ArrowInvalid:
        return False
    # The keys precede the computed floats, so rounding errors do not affect the order.
    order = [(name, "ascending") for name in expected.column_names]
    return all(map(are_columns_equal, table.sort_by(order), expected.sort_by(order)))


def are_columns_equal(column: Any, expected: Any) -> bool:
    if not pa.types.is_floating(expected.type):
        return bool(column.equals(expected))
    limits = pc.multiply(pc.max_element_wise(pc.abs(expected), 1.0), TOLERANCE)
    are_close = pc.less_equal(pc.abs(pc.subtract(column, expected)), limits)
    have_same_gaps = column.is_null().equals(expected.is_null())
    return bool(have_same_gaps and pc.all(are_close, min_count=0).as_py())
