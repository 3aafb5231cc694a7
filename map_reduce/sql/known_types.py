"""Translates a pipeline's schema to the summaries from which a new table gets its types."""

from __future__ import annotations

from map_reduce.sql.description import QueryColumn
from map_reduce.sql.inference import Summary
from map_reduce.util.schema import Column, Schema

_KINDS = {
    **{name: name for name in ("bool", "int", "float", "Decimal", "str", "bytes")},
    **{name: name for name in ("date", "datetime", "time", "timedelta")},
    "dict": "JSON",
    "list": "JSON",
}
"""Maps a ``Column.type`` to its name in ``Summary.kinds``."""


def summarize_schema(schema: Schema) -> dict[str, Summary]:
    """Return a summary for each column, in order. It is empty if the type is unknown."""
    return {str(column.name): _summarize_column(column) for column in schema.columns}


def _summarize_column(column: Column) -> Summary:
    if isinstance(column, QueryColumn) and column.kind:
        return Summary(frozenset([_KINDS.get(column.kind, column.kind)]), scale=column.scale)
    kind = _KINDS.get(column.type)
    return Summary() if kind is None else Summary(frozenset([kind]))
