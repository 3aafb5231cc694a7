"""Infers the names and types of a step's columns, as far as the steps and files reveal them.

A join with ``merge=True`` needs the names for a side that turns out to have no rows, and
``pruning.py`` omits some of the columns. Saved files and data frames also use the types
(``util/schema.py``).
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from msgspec.structs import replace

from map_reduce.client.pipeline import steps
from map_reduce.execution.joins.merged_rows import ColumnNames, MergeRows, name_right_columns
from map_reduce.execution.pipeline import rows
from map_reduce.execution.pipeline.frame_functions import OnFrames
from map_reduce.reducers import Reducer
from map_reduce.reducers.figures import Figure
from map_reduce.reducers.quantiles import Quantile
from map_reduce.sql.source import Sql
from map_reduce.util.column_names import find_name
from map_reduce.util.schema import UNKNOWN, Column, Schema

DEPTH_MAX = 100
"""Maximum number of steps to trace back towards the source, since a loop can add thousands."""

CLASSES: dict[str, type] = {
    kind.__name__: kind
    for kind in (int, float, Decimal, bool, date, datetime, time, timedelta, str, bytes, list, dict)
} | {"UUID": UUID}
"""Maps each ``Column.type`` name to its Python class."""

_KEEPING_STEPS = (
    steps.SortStep,
    steps.DistinctStep,
    steps.RebalanceStep,
    steps.SampleStep,
    steps.LimitStep,
    steps.PersistStep,
)


def find_columns(last: steps.Step) -> ColumnNames:
    """Return the names of a step's columns, or () if they are unknown. May read file headers."""
    return find_schema(last, with_types=False).names


def find_schema(
    last: steps.Step,
    known: dict[steps.Step, Schema] | None = None,
    *,
    with_types: bool = True,
    with_queries: bool = False,
) -> Schema:
    """Return the columns of a step's rows. May read headers and samples of files.

    Args:
        known: a cache of schemas by step, to which newly inferred schemas are added.
        with_types: if false, only the names are needed, and no file is read to determine types.
        with_queries: whether to ask databases for the columns of queries. Planning never does.
    """
    found = {} if known is None else known

    def find_step_schema(step: steps.Step, depth: int) -> Schema:
        if step not in found:
            found[step] = UNKNOWN if depth > DEPTH_MAX else derive(step, depth + 1)
        return found[step]

    def find_input_types(step: steps.Step, depth: int) -> dict[Any, Column]:
        return find_step_schema(step, depth).by_name if with_types else {}

    def read_columns(source: Any) -> Schema:
        described = source.data._describe_query() if with_queries and is_query(source) else UNKNOWN
        return described or source.schema(with_types=with_types)

    def derive(step: steps.Step, depth: int) -> Schema:
        function = step.function
        if isinstance(step, steps.ReadStep):
            return union_schemas([*map(read_columns, step.sources)])
        if isinstance(step, steps.ConcatStep):
            return union_schemas([find_step_schema(earlier, depth) for earlier in step.inputs])
        if step.argument_columns is not None:
            # In with_column, the preceding step has already declared the new column.
            return find_step_schema(step.inputs[0], depth)
        if isinstance(function, MergeRows):
            left, right = (find_step_schema(side, depth) for side in step.inputs[0].inputs)
            return _merge(left, right, function.shared) if left and right else UNKNOWN
        if isinstance(function, rows.SelectColumns):
            before = find_input_types(step.inputs[0], depth)
            pairs = zip(function.names, function.sources, strict=True)
            return Schema(tuple(_copy_column(name, source, before) for name, source in pairs))
        if isinstance(function, rows.AssignColumns):
            earlier = find_step_schema(step.inputs[0], depth)
            return _assign(earlier, function) if earlier else UNKNOWN
        if isinstance(function, rows.WithoutColumns | rows.RenameColumns):
            return _rename(find_step_schema(step.inputs[0], depth), function)
        if isinstance(function, rows.GroupAsRow) and isinstance(step.inputs[0], steps.ReduceStep):
            pairing = step.inputs[0].inputs[0]
            while not isinstance(pairing.function, rows.KeyAndValues) and pairing.inputs:
                pairing = pairing.inputs[0]
            before = find_input_types(pairing.inputs[0], depth) if pairing.inputs else {}
            aggregates = step.inputs[0].reduce.figures
            return Schema(tuple(_aggregate(function.key, pairing.function, aggregates, before)))
        return find_step_schema(step.inputs[0], depth) if _keeps_items(step) else UNKNOWN

    return find_step_schema(last, 0)


def find_schemas(last: steps.Step) -> tuple[Schema, Schema]:
    """Return a step's columns with and without those of queries. Files are sampled only once."""
    known: dict[steps.Step, Schema] = {}
    with_queries = find_schema(last, known, with_queries=True)
    files: dict[steps.Step, Schema] = {
        step: schema
        for step, schema in known.items()
        if isinstance(step, steps.ReadStep) and not any(map(is_query, step.sources))
    }
    return with_queries, find_schema(last, files)


def is_query(source: steps.SourceFacts) -> bool:
    """Return whether a source is the result of a SQL query."""
    return isinstance(getattr(source, "data", None), Sql)


def find_table_schema(
    last: steps.Step, known: dict[steps.Step, Schema] | None = None, *, with_queries: bool = False
) -> Schema:
    """Return the columns of a file or data frame holding a step's items, including join pairs.

    The arguments are as for :func:`find_schema`.
    """
    step = last
    while _keeps_items(step):
        step = step.inputs[0]
    # Only inner and left joins always have a left row.
    if step.join_kind not in ("inner", "left"):
        return find_schema(last, known, with_queries=with_queries)
    left, right = (find_schema(side, known, with_queries=with_queries) for side in step.inputs)
    return _merge(left, right, ()) if left and right else UNKNOWN


def find_saved_types(last: steps.Step) -> Schema:
    """Return the original file types of the columns that were converted for data frames.

    This applies only if the pipeline ends with steps on data frames. Nothing else is known about
    these columns, since the functions can return any columns.
    """
    step = last
    while isinstance(step.function, OnFrames):
        step = step.inputs[0]
    columns = () if step is last else find_schema(step).columns
    return Schema(
        tuple(Column(column.name, saved=column.saved) for column in columns if column.saved)
    )


def _keeps_items(step: steps.Step) -> bool:
    return isinstance(step, _KEEPING_STEPS) or step.is_filter or step.join_kind in ("semi", "anti")


def _copy_column(name: Any, source: Any, columns: dict[Any, Column]) -> Column:
    """Return a new column ``name`` with the type of the column ``source``, if that is known."""
    found = find_name(source, columns)
    return Column(name) if found is None else replace(columns[found], name=name)


def union_schemas(parts: list[Schema]) -> Schema:
    """Return the union of several schemas."""
    columns: dict[Any, Column] = {}
    for column in (column for part in parts for column in part.columns):
        columns[column.name] = _widen_column_type(columns.get(column.name, column), column)
    return Schema(tuple(columns.values() if all(parts) else map(Column, columns)))


def _widen_column_type(one: Column, other: Column) -> Column:
    """Return a column whose type can hold the values of both columns."""
    if one == other:
        return one
    if (one.type, one.has_zone) == (other.type, other.has_zone):
        arrow = one.arrow if one.arrow == other.arrow else b""
        return replace(one, arrow=arrow, is_unseen=one.is_unseen and other.is_unseen, saved=b"")
    return Column(one.name, "float" if {one.type, other.type} == {"int", "float"} else "")


def _merge(left: Schema, right: Schema, shared: ColumnNames) -> Schema:
    right_columns = right.by_name
    pairs = name_right_columns(left.names, right.names, shared)
    return Schema((*left.columns, *(replace(right_columns[old], name=new) for old, new in pairs)))


def _assign(earlier: Schema, assign: rows.AssignColumns) -> Schema:
    columns = earlier.by_name
    for name, source in zip(assign.names, assign.sources, strict=True):
        columns[name] = _copy_column(name, source, columns)
    return Schema(tuple(columns.values()))


def _rename(earlier: Schema, function: rows.WithoutColumns | rows.RenameColumns) -> Schema:
    names = [find_name(name, earlier.names) for name in function.names]
    if isinstance(function, rows.WithoutColumns):
        return Schema(tuple(column for column in earlier.columns if column.name not in names))
    new = dict(zip(names, function.new_names, strict=True))
    return Schema(tuple(replace(one, name=new.get(one.name, one.name)) for one in earlier.columns))


def _aggregate(
    names: str | tuple[str, ...],
    pairing: rows.KeyAndValues | None,
    aggregates: tuple[Figure, ...],
    columns: dict[Any, Column],
) -> Iterator[Column]:
    key = None if pairing is None else pairing.key
    for index, name in enumerate((names,) if isinstance(names, str) else names):
        yield _copy_column(name, key[index] if isinstance(key, tuple) else key, columns)
    for aggregate in aggregates:
        yield _reduce(
            aggregate.reducer, _copy_column(aggregate.name, aggregate.column or None, columns)
        )


def _reduce(reducer: Any, values: Column) -> Column:
    """Return the output column of a reducer that is applied to the column ``values``."""
    name = reducer.name if isinstance(reducer, Reducer) else ""
    if name in ("min", "max", "first", "last"):
        return values
    if name in ("count", "count_distinct"):
        return Column(values.name, "int")
    if name == "sum":
        results = {"bool": "int", "int": "int", "float": "float", "Decimal": "Decimal"}
    elif name in ("mean", "stdev") or isinstance(reducer, Quantile):
        results = {"bool": "float", "int": "float", "float": "float", "Decimal": "Decimal"}
    else:
        results = {}
    return Column(values.name, results.get(values.type, ""))
