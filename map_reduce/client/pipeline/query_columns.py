"""Completes saved files and data frames with the columns that a database reports for a query.

Asking a database takes a connection, so plans never depend on a query's columns. They are requested
after a run, and only if the result has no rows, or a Parquet column has no value or type.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from map_reduce.client.pipeline import steps
from map_reduce.util.schema import UNKNOWN, Column, Schema
from map_reduce.writers.columns import TableUse


def find_query_schema(last: steps.Step) -> Schema:
    """Return the columns of a step's items, or ``UNKNOWN`` if the pipeline reads no query."""
    # Imported lazily, because every save imports this module.
    from map_reduce.client.pipeline.planning.known_columns import find_table_schema, is_query

    sources = steps.list_sources(steps.topological_order(last))
    return find_table_schema(last, with_queries=True) if any(map(is_query, sources)) else UNKNOWN


def complete_table(
    table: Any, names: Sequence[str] | None, find_schema: Callable[[], Schema]
) -> Any:
    """Add the columns and types to an empty Arrow table, whose columns can have new ``names``."""
    import pyarrow as pa

    from map_reduce.writers.arrow_table import TableTypes
    from map_reduce.writers.items import items_to_table

    # A type would change the values of a table with rows: pandas turns None into NaN for numbers.
    if len(table):
        return table
    if not (schema := find_schema()):
        return table
    table = items_to_table([], names, TableTypes("frame", schema))
    known = schema.by_name
    if names is not None:
        is_complete = len(names) == len(schema.columns)
        known = dict(zip(names, schema.columns, strict=True)) if is_complete else {}
    for index, field in enumerate(table.schema):
        if field.type == pa.null() and field.name in known:
            kind = _choose_type(known[field.name], "frame")
            table = table.set_column(index, field.with_type(kind), pa.nulls(0, kind))
    return table


def complete_parquet_files(
    paths: Sequence[Path], fetch: Callable[[Path], object], find_schema: Callable[[], Schema]
) -> None:
    """Give a type to each column that has none. The files must all have the same schema."""
    import pyarrow as pa

    from map_reduce.writers.parquet import cast_file, read_schema
    from map_reduce.writers.type_metadata import with_original_type

    written = read_schema(paths[0]).remove_metadata()
    if pa.null() not in written.types:
        return
    known = find_schema().by_name
    schema = written
    for index, field in enumerate(written):
        if field.type == pa.null() and field.name in known:
            typed = field.with_type(_choose_type(known[field.name], "file"))
            schema = schema.set(index, with_original_type(typed, field.type))
    if schema != written:
        for path in paths:
            cast_file(path, schema, fetch)


def _choose_type(column: Column, use: TableUse) -> Any:
    """Return the Arrow type for a column without values. It is the null type if that is unknown."""
    from uuid import UUID

    import pyarrow as pa

    from map_reduce.writers.arrow_table import cells_to_array
    from map_reduce.writers.column_types import cast_to_known_type

    if column.type == "UUID":
        # The type depends on the version of pyarrow.
        return cells_to_array([UUID(int=0)]).type
    return cast_to_known_type(pa.nulls(0), (), column, use).type
