"""Describes the columns of an existing table, so that workers can check values against them."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Literal

import sqlalchemy as sa
from sqlalchemy.dialects import mysql, postgresql

from map_reduce.sql.database import MYSQL, POSTGRESQL, SQLITE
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
    "affinity",
    "other",
]
"""A family of SQL types. "affinity" is SQLite's NUMERIC, which stores numeric strings as floats."""

MICROSECOND_DIGITS = 6

_INT_BITS = ((mysql.TINYINT, 8), (sa.SmallInteger, 16), (mysql.MEDIUMINT, 24), (sa.BigInteger, 64))

_PLAIN_KINDS: tuple[tuple[Any, Kind], ...] = (
    (sa.Boolean, "bool"),
    (sa.Date, "date"),
    (sa.Uuid, "UUID"),
    (sa.JSON, "JSON"),
    ((sa.LargeBinary, sa.BINARY, sa.VARBINARY), "bytes"),
    ((mysql.TINYBLOB, mysql.MEDIUMBLOB, mysql.LONGBLOB), "bytes"),
)


@dataclass(frozen=True)
class ColumnType:
    """The values that a column stores without changing them.

    Attributes:
        size: the maximum number of characters, or of a Decimal's digits.
        scale: the maximum number of decimal places, of a number or of a time's seconds.
        ints: the range of an integer type.
        labels: the values of an enum.
        element: the type of an array's elements.
    """

    kind: Kind
    size: int | None = None
    scale: int | None = None
    ints: range = range(0)
    has_zone: bool = False
    labels: tuple[str, ...] = ()
    element: ColumnType | None = None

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


@dataclass(frozen=True)
class Column:
    """A table's column.

    Attributes:
        has_default: whether omitting the column differs from passing NULL.
        rejects_null: whether passing NULL is an error.
    """

    type: ColumnType
    has_default: bool = False
    rejects_null: bool = False


def describe_column(reflected: sa.engine.interfaces.ReflectedColumn, backend: str) -> Column:
    """Convert a column that SQLAlchemy's inspector has found."""
    own_type = describe_type(reflected["type"], backend)
    # These two databases generate a key in place of NULL.
    is_rowid = backend == SQLITE and own_type.kind == "int" and bool(reflected.get("primary_key"))
    replaces_null = is_rowid or (backend == MYSQL and bool(reflected.get("autoincrement")))
    is_generated = "identity" in reflected or "computed" in reflected
    # A domain, which SQLAlchemy does not always recognize, can have its own default.
    is_domain = isinstance(reflected["type"], postgresql.DOMAIN | sa.types.NullType)
    has_default = reflected.get("default") is not None or is_generated or is_domain
    return Column(own_type, has_default, not (reflected["nullable"] or replaces_null))


def describe_type(declared: Any, backend: str) -> ColumnType:
    """Convert one of SQLAlchemy's types."""
    if isinstance(declared, postgresql.DOMAIN):
        return describe_type(declared.data_type, backend)
    if isinstance(declared, sa.ARRAY):
        return ColumnType("array", element=describe_type(declared.item_type, backend))
    if isinstance(declared, sa.Enum):
        return ColumnType("str", labels=tuple(declared.enums))
    if isinstance(declared, sa.String):
        # SQLite ignores the length. MySQL's SET uses it for its longest member.
        has_size = backend != SQLITE and not isinstance(declared, mysql.SET)
        return ColumnType("str", size=declared.length if has_size else None)
    if isinstance(declared, sa.Integer | sa.Float | sa.Numeric):
        return _describe_number(declared, backend)
    if backend == SQLITE and isinstance(declared, sa.Date | sa.DateTime | sa.Time):
        # SQLite has no such types. Applications store strings or numbers of their own choice.
        return ANY_TYPE
    if isinstance(declared, sa.DateTime | sa.Time | postgresql.INTERVAL):
        return _describe_time(declared, backend)
    kinds = (kind for classes, kind in _PLAIN_KINDS if isinstance(declared, classes))
    return ColumnType(next(kinds, "other"))


def _describe_number(declared: Any, backend: str) -> ColumnType:
    if isinstance(declared, sa.Integer):
        bits = next((bits for kind, bits in _INT_BITS if isinstance(declared, kind)), 32)
        if backend == SQLITE:
            bits = 64
        start = 0 if getattr(declared, "unsigned", False) else -(2 ** (bits - 1))
        return ColumnType("int", ints=range(start, start + 2**bits))
    if isinstance(declared, sa.Float):
        return ColumnType("float")
    if backend == SQLITE:
        return ColumnType("affinity")
    if declared.precision is None:
        return ColumnType("Decimal")
    return ColumnType("Decimal", size=declared.precision, scale=declared.scale or 0)


def _describe_time(declared: Any, backend: str) -> ColumnType:
    if backend == POSTGRESQL:
        digits = getattr(declared, "precision", None)
        described = ColumnType("timedelta", scale=MICROSECOND_DIGITS if digits is None else digits)
    else:
        described = ColumnType("timedelta", scale=getattr(declared, "fsp", None) or 0)
    if isinstance(declared, postgresql.INTERVAL):
        return described
    kind: Kind = "datetime" if isinstance(declared, sa.DateTime) else "time"
    return replace(described, kind=kind, has_zone=backend == POSTGRESQL and declared.timezone)
