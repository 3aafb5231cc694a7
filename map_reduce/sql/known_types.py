"""Translates a pipeline's schema to the summaries from which a new table gets its types."""

from __future__ import annotations

from dataclasses import dataclass, field

from map_reduce.sql.description import QueryColumn
from map_reduce.sql.driver_facts import AWARE
from map_reduce.sql.inference import SCALE_MAX, Summary
from map_reduce.util.schema import Column, Schema

_KINDS = {
    **{name: name for name in ("bool", "int", "float", "Decimal", "str", "bytes")},
    **{name: name for name in ("date", "datetime", "time", "timedelta")},
    "dict": "JSON",
    "list": "JSON",
}
"""Maps a ``Column.type`` to its name in ``Summary.kinds``."""


@dataclass(frozen=True)
class KnownTypes:
    """The pipeline's schema, as far as it is known.

    Attributes:
        summaries: the type of each column, which applies if the column has only None.
        fractions: the columns of floats or Decimals that do not come from a query. These types also
            apply if the column has only ints.
    """

    summaries: dict[str, Summary] = field(default_factory=dict)
    fractions: dict[str, Summary] = field(default_factory=dict)

    @classmethod
    def from_schemas(cls, with_queries: Schema, without_queries: Schema) -> KnownTypes:
        fractions = {
            str(column.name): Summary(frozenset([column.type]))
            for column in without_queries.columns
            if column.type in ("float", "Decimal")
        }
        return cls(summarize_schema(with_queries), fractions)

    def apply(self, name: str, values: Summary) -> Summary:
        """Return the summary from which a new column gets its type."""
        if not values.kinds:
            return self.summaries.get(name, values)
        widened = values.merge(self.fractions.get(name, values))
        return values if widened.common_kind is None else widened


def summarize_schema(schema: Schema) -> dict[str, Summary]:
    """Return a summary for each column, in order. It is empty if the type is unknown."""
    return {str(column.name): _summarize_column(column) for column in schema.columns}


def _summarize_column(column: Column) -> Summary:
    kind = _KINDS.get(column.type)
    scale = None
    if isinstance(column, QueryColumn) and column.kind:
        kind = _KINDS.get(column.kind, column.kind)
        scale = column.scale
    elif kind == "datetime" and column.has_zone:
        kind += AWARE
    if kind == "Decimal":
        return Summary(
            frozenset([kind]), scale=SCALE_MAX if scale is None else min(scale, SCALE_MAX)
        )
    return Summary() if kind is None else Summary(frozenset([kind]))
