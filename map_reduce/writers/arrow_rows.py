"""Keeps the rows of data frames in Arrow format while items are collected into a table.

The rows get the same columns as if they were dicts (``columns.py``), but keep their Arrow types.
"""

from __future__ import annotations

from operator import countOf, itemgetter
from typing import Any

from map_reduce.errors import shortened
from map_reduce.util.native import kinds_of
from map_reduce.util.schema import Column
from map_reduce.writers.arrow_table import TableTypes, require_pyarrow
from map_reduce.writers.columns import (
    PIPELINE,
    ColumnUnion,
    ResultRow,
    columns_from_names,
    name_columns,
)

FROM_VALUES = {b"map_reduce.from_values": b""}
"""Field metadata that marks a data frame's object column, whose type was inferred from values."""


class ArrowRows:
    """A :class:`pyarrow.Table` whose rows represent consecutive items of a pipeline."""

    __slots__ = ("table",)

    def __init__(self, table: Any) -> None:
        self.table = table

    def __len__(self) -> int:
        return len(self.table)

    def __getitem__(self, rows: slice) -> ArrowRows:
        return ArrowRows(self.table[rows])

    def __repr__(self) -> str:
        rows = "1 row" if len(self) == 1 else f"{len(self):,} rows"
        return f"<{rows} of {shortened(', '.join(self.table.column_names))}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as an IPC stream, because a pickled slice would include the whole table."""
        pa = require_pyarrow()
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, self.table.schema) as stream:
            stream.write_table(self.table)
        return _from_stream, (sink.getvalue().to_pybytes(),)


def _from_stream(data: bytes) -> ArrowRows:
    return ArrowRows(require_pyarrow().ipc.open_stream(data).read_all())


def add_to_union(union: ColumnUnion, rows: ResultRow | ArrowRows) -> list[Any] | ArrowRows:
    """Add the columns of ``rows`` to ``union``, and return the rows to pass to ``to_tables``."""
    if not isinstance(rows, ArrowRows):
        return union.add(rows)
    names = rows.table.column_names
    union.add((columns_from_names(names), names))
    return rows


def add_all_to_union(union: ColumnUnion, batch: list[Any]) -> list[Any]:
    """Like :func:`add_to_union`, for each element of a batch except the None placeholders."""
    # Most batches are rows that all have the union's columns, which need no Python call each.
    if kinds_of(batch) == {tuple}:
        union.add(batch[0])
        if countOf(map(itemgetter(0), batch), union.columns) == len(batch):
            return [*map(itemgetter(1), batch)]
    return [add_to_union(union, rows) for rows in filter(None, batch)]


def add_missing_columns(table: Any, union: ColumnUnion, types: TableTypes) -> Any:
    """Return a table with all columns of ``union``, using nulls for those that ``table`` omits."""
    pa = require_pyarrow()
    known = types.schema.by_name
    positions = {column: at for at, column in enumerate(columns_from_names(table.column_names))}
    fields = []
    arrays = []
    for column, name in name_columns(union.columns, PIPELINE).items():
        at = positions.get(column)
        array = pa.nulls(len(table)) if at is None else table.column(at)
        # Keep the metadata, because it describes extension types that this process has not
        # registered.
        metadata = None if at is None else table.field(at).metadata
        is_from_values = metadata == FROM_VALUES
        field = pa.field(name, array.type, metadata=None if is_from_values else metadata)
        if types.use == "file":
            field, array = _prepare_for_saving(
                field, array, known.get(name), is_from_values=is_from_values
            )
        arrays.append(array)
        fields.append(field)
    return pa.table(arrays, schema=pa.schema(fields))


def _prepare_for_saving(
    field: Any, array: Any, known: Column | None, *, is_from_values: bool
) -> tuple[Any, Any]:
    """Return the field and array to save for a frame's column, recording its original type."""
    from map_reduce.writers.column_types import (
        EMPTY_DECIMALS,
        cast_to_saved_type,
        replace_views_in_structs,
        widen_decimals,
    )
    from map_reduce.writers.type_metadata import restored_type, with_original_type

    array = replace_views_in_structs(array)
    own = array.type
    saved = known and known.saved_field()
    if own == EMPTY_DECIMALS and array.null_count == len(array):
        own = require_pyarrow().null()
        is_from_values = True
    if is_from_values:
        array = widen_decimals(array)
    elif saved is not None and restored_type(saved) == restored_type(
        with_original_type(saved, own)
    ):
        array = cast_to_saved_type(array, saved.type)
    return with_original_type(field.with_type(array.type), own), array
