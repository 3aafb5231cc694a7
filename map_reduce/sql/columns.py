"""Describes the columns of an existing table, so that workers can check values against them."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from typing import Literal

from map_reduce.sql.inference import Summary

Kind = Literal[
    "bool",
    "int",
    "float",
    "Decimal",
    "str",
    "bytes",
    "date",
    "datetime",
    "time",
    "timedelta",
    "UUID",
    "JSON",
    "array",
    "point",
    "multirange",
    "hstore",
    "money",
    "year",
    "affinity",
    "other",
]
"""A family of SQL types. "affinity" is SQLite's NUMERIC, which stores numeric strings as floats."""

MICROSECOND_DIGITS = 6


@dataclass(frozen=True)
class ColumnType:
    """The values that a column stores without changing them.

    Attributes:
        size: the maximum number of characters or of a Decimal's digits, or the exact number of
            bytes.
        scale: the maximum number of decimal places, of a number or of a time's seconds.
        ints: the range of an integer type.
        labels: the values of an enum.
        element: the type of an array's elements.
        unit: the smallest unit of an interval that has no seconds.
    """

    kind: Kind
    size: int | None = None
    scale: int | None = None
    ints: range = range(0)
    has_zone: bool = False
    labels: tuple[str, ...] = ()
    element: ColumnType | None = None
    unit: timedelta | None = None

    def can_hold(self, summary: Summary, created: ColumnType) -> bool:
        """Return whether this type stores values as well as the type that a load would create."""
        if not summary.kinds or self.kind == "other":
            return True
        if summary.kinds == {"int"} and self.kind == "float":
            return summary.fits_float
        if summary.kinds == {"int"} and self.kind in ("Decimal", "str"):
            return True
        # MariaDB reports JSON as text, and BOOL as an integer.
        kinds = (created.kind, {"JSON": "str", "bool": "int"}.get(created.kind))
        has_scale = self.scale is None or self.scale >= summary.scale
        if created.kind not in ("Decimal", "str"):
            has_scale = self.scale == created.scale
        return self.kind in kinds and has_scale and self.has_zone == created.has_zone


ANY_TYPE = ColumnType("other")


def describe_declaration(declaration: str) -> ColumnType:
    """Return the type for PostgreSQL's name of a type whose values are usually strings."""
    if declaration.endswith("[]"):
        return ColumnType("array", element=describe_declaration(declaration.removesuffix("[]")))
    kinds: tuple[Kind, ...] = ("point", "multirange", "hstore")
    return next((ColumnType(kind) for kind in kinds if declaration.endswith(kind)), ANY_TYPE)


@dataclass(frozen=True)
class Column:
    """A table's column.

    Attributes:
        has_default: whether omitting the column differs from passing NULL.
        rejects_null: whether passing NULL is an error.
        hides_null: whether the database would store another value instead of raising that error.
        declaration: the type in the server's own words, for a temporary table.
        is_generated: whether the database computes the column from other columns.
    """

    type: ColumnType
    has_default: bool = False
    rejects_null: bool = False
    hides_null: bool = False
    declaration: str = field(default="", compare=False)
    is_generated: bool = False
