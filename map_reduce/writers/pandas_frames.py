"""Converts an Arrow table to a pandas DataFrame without altering any value."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pyarrow as pa
from pyarrow import types

EXACT_INT_MAX = 1 << 53

THREADED_ROWS_MIN = 10_000
"""Number of rows from which pyarrow may use threads. Waking them takes 30 to 130 µs a table."""


def to_pandas(table: Any, *, keeps_ints: bool = False) -> Any:
    """Convert an Arrow table to a DataFrame, using pyarrow's default dtypes if they are exact.

    Args:
        keeps_ints: never convert an int column with nulls to floats, even if the floats would be
            exact.
    """
    import pandas

    exact_columns = {}
    for at, (name, column) in enumerate(zip(table.column_names, table.columns, strict=True)):
        if all(_is_lossless_in_pandas(chunk, keeps_ints) for chunk in column.chunks):
            continue
        if types.is_integer(column.type):
            dtype = pandas.UInt64Dtype() if types.is_uint64(column.type) else pandas.Int64Dtype()
            exact_columns[name] = pandas.Series(dtype.__from_arrow__(column))
        else:
            exact_columns[name] = pandas.Series(column.to_pylist(), dtype=object)
        table = table.set_column(at, name, pa.nulls(table.num_rows))
    frame = table.to_pandas(use_threads=table.num_rows >= THREADED_ROWS_MIN)
    for name, series in exact_columns.items():
        frame[name] = series
    return frame


def _is_lossless_in_pandas(array: Any, keeps_ints: bool) -> bool:
    is_nested = types.is_nested(array.type)
    for leaf in _iter_leaf_arrays(array):
        kind = leaf.type
        # An extension type would be lost. For example, a UUID would become bytes.
        if isinstance(kind, pa.BaseExtensionType):
            return False
        if types.is_integer(kind) and leaf.null_count and (keeps_ints or not _fits_floats(leaf)):
            return False
        is_time = types.is_timestamp(kind) or types.is_duration(kind)
        if is_nested and is_time and (kind.unit == "ns" or getattr(kind, "tz", None)):
            # A nested time would become an int, or lose its time zone.
            return False
    return True


def _iter_leaf_arrays(array: Any) -> Iterator[Any]:
    """Yield the scalar arrays that are nested inside an array of lists, structs or maps."""
    if types.is_struct(array.type):
        for child in array.flatten():
            yield from _iter_leaf_arrays(child)
    elif types.is_map(array.type):
        yield from _iter_leaf_arrays(array.keys)
        yield from _iter_leaf_arrays(array.items)
    elif hasattr(array.type, "value_field"):
        # Every kind of list type has a value_field.
        yield from _iter_leaf_arrays(array.flatten())
    else:
        yield array


def _fits_floats(integers: Any) -> bool:
    from pyarrow import compute

    extremes = compute.min_max(integers).as_py().values()
    return all(abs(number or 0) <= EXACT_INT_MAX for number in extremes)
