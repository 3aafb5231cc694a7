"""Reduces the values of other libraries and of subclasses to a few plain Python types."""

from __future__ import annotations

import enum
import json
import os
from collections.abc import Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from map_reduce.sql.stored_values import DecimalNan, FloatNan, JsonNumber, JsonString
from map_reduce.util.library_values import (
    is_arrow_scalar,
    is_null_marker,
    is_saved_as_string,
    tensor_to_array,
)
from map_reduce.writers.columns import fields_of

_UNCHANGED = frozenset((type(None), bool, int, str, bytes, date, datetime, time, timedelta, UUID))

_NANOSECONDS = "has nanoseconds, which a database cannot store. Round it to microseconds"


class UnfitValue(Exception):
    """A value cannot be stored as it is. The message continues the sentence "the value …"."""


def to_plain_values(values: list[Any], column_kind: str = "") -> list[Any]:
    """Apply :func:`to_plain` to a column's values."""
    others = {*map(type, values)} - _UNCHANGED
    if not others:
        return values
    if others == {float}:
        return [value if value == value else None for value in values]
    return [to_plain(value, column_kind) for value in values]


def to_plain(value: Any, column_kind: str = "") -> Any:
    """Return a float, Decimal, dict or list, or a value whose exact type is in ``_UNCHANGED``.

    NaN and the other markers of missing values become None. The contents of a dict or list are not
    converted.

    Args:
        column_kind: the kind of the value's column, which can hold a value of ``stored_values.py``.

    Raises:
        UnfitValue: the value has no such form.
    """
    kind = type(value)
    if kind is float:
        return value if value == value else None
    if kind in _UNCHANGED or kind is dict or kind is list:
        return value
    if kind in (FloatNan, DecimalNan) and column_kind in ("float", "Decimal", "other"):
        return float(value) if kind is FloatNan else Decimal(value)
    if kind is JsonString and column_kind == "JSON":
        return json.dumps(value)
    if kind is JsonNumber and column_kind == "JSON":
        return value.exact
    if isinstance(value, Decimal):
        return None if value.is_nan() else Decimal(value)
    if isinstance(value, enum.Enum):
        return to_plain(value.value)
    if is_null_marker(value):
        return None
    if is_arrow_scalar(kind):
        return to_plain(value.as_py())
    value = tensor_to_array(value)
    if type(value).__module__.startswith("numpy") and hasattr(value, "dtype"):
        return _from_numpy(value)
    return _from_subclass(value)


def _from_numpy(value: Any) -> Any:
    dtype = value.dtype
    if value.ndim:
        # tolist() would turn nanoseconds into ints.
        return [*value] if dtype.kind in "mM" else value.tolist()
    if dtype.kind == "f":
        # Going through str gives 0.1 for a float32, instead of 0.10000000149011612.
        return to_plain(float(str(value)))
    if dtype.kind in "mM" and type(value.item()) is int:
        microseconds = value.astype(f"{dtype.kind}8[us]")
        if microseconds != value:
            raise UnfitValue(_NANOSECONDS)
        return _from_subclass(microseconds.item())
    plain = value.item()
    return _from_subclass(plain) if type(plain) is type(value) else to_plain(plain)


def _format_range(value: Any) -> str:
    """Format a range of one of PostgreSQL's drivers."""
    if getattr(value, "isempty", False) or getattr(value, "is_empty", False):
        return "empty"
    opening, closing = getattr(value, "bounds", None) or value._bounds
    lower, upper = ("" if bound is None else bound for bound in (value.lower, value.upper))
    return f"{opening}{lower},{upper}{closing}"


def _from_subclass(value: Any) -> Any:
    if isinstance(value, datetime | timedelta):
        # pandas' Timestamp and Timedelta are subclasses.
        if getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0):
            raise UnfitValue(_NANOSECONDS)
        if isinstance(value, datetime):
            return datetime.combine(value.date(), value.timetz())
        return timedelta(value.days, value.seconds, value.microseconds)
    if isinstance(value, date):
        return date(value.year, value.month, value.day)
    if isinstance(value, UUID):
        return UUID(int=value.int)
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int):
        return int(value)
    if isinstance(value, float):
        return to_plain(float(value))
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if is_saved_as_string(type(value)):
        return str(value)
    if type(value).__module__.startswith(("psycopg", "pg8000")):
        if hasattr(value, "upper"):
            return _format_range(value)
        if type(value).__name__.endswith("Multirange"):
            return f"{{{','.join(map(_format_range, value))}}}"
    fields: Mapping[Any, Any] | None = fields_of(value)
    if fields is not None:
        return dict(fields)
    if isinstance(value, list | tuple):
        return [*value]
    raise UnfitValue(f"is of type {type(value).__name__}, which a database cannot store")
