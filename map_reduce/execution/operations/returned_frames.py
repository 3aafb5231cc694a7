"""Converts the data frames that user functions return. Imported only if a function returns one."""

from __future__ import annotations

from typing import Any

import pyarrow as pa

from map_reduce.errors import OutputError
from map_reduce.readers.frames import DataFrameRows, is_pandas
from map_reduce.writers.arrow_rows import FROM_VALUES, ArrowRows
from map_reduce.writers.arrow_table import build_table_from_columns
from map_reduce.writers.columns import split_item

_WITHOUT_VIEWS = {"string_view": pa.large_string(), "binary_view": pa.large_binary()}
"""Maps Arrow's view types to equivalent ordinary types.

Polars exports view types, but many pyarrow functions reject them.
"""


def as_frame_or_items(result: Any) -> Any:
    """Normalize what a function on data frames returns, so that it converts to items losslessly."""
    if isinstance(result, pa.Array | pa.ChunkedArray):
        return [row["value"] for row in DataFrameRows.of(pa.table({"value": result}))]
    if is_pandas(result):
        is_series = hasattr(type(result), "to_frame") and hasattr(result, "index")
        if is_series and (result.index.name is not None or result.index.dtype.kind not in "iu"):
            return result.to_frame("value" if result.name is None else result.name)
        return result
    if hasattr(result, "__arrow_c_stream__") and not hasattr(result, "to_arrow"):
        # Materialize a stream or a query. Polars objects, which have to_arrow, are already
        # complete.
        return pa.table(result)
    return result


def _cast_view(cells: Any, kind: Any) -> Any:
    try:
        return cells.cast(kind)
    except pa.ArrowNotImplementedError:
        # Older versions of pyarrow cannot cast the view types, which Polars uses.
        return pa.array(cells.to_pylist(), kind)


def keep_in_arrow(frame: Any) -> ArrowRows | None:
    """Return a frame's rows as ``ArrowRows``, or None if Arrow cannot represent their values."""
    own = DataFrameRows.of(frame).list_columns()
    if not own:
        return None
    fields = []
    arrays = []
    try:
        columns, _ = split_item(dict.fromkeys(name for name, _, _ in own))
        for (_, name), (_, field, cells) in zip(columns, own, strict=True):
            if field is None:
                table = build_table_from_columns(
                    {name: cells}, None, lambda _, why: OutputError(why)
                )
                field, cells = table.field(0).with_metadata(FROM_VALUES), table.column(0)
            kind = _WITHOUT_VIEWS.get(str(field.type), field.type)
            fields.append(field.with_name(name).with_type(kind))
            arrays.append(cells if kind == field.type else _cast_view(cells, kind))
    except OutputError:
        # Fall back to dicts. They can still be counted, and a later error can show the bad row.
        return None
    return ArrowRows(pa.table(arrays, schema=pa.schema(fields)))
