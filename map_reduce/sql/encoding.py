"""Encodes converted values in the form in which the script passes them to the database.

For PostgreSQL that is the text format of COPY. For other databases it is a list of rows with
numbers, strings and bytes, which every driver can bind. Neither depends on the column's type.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import date, datetime, timedelta
from types import NoneType
from typing import Any

from map_reduce.sql.conversion import format_scalar, quote_element
from map_reduce.sql.inference import INT64

_BINDABLE = frozenset((NoneType, bool, float, str, bytes))

_NULL = r"\N"


def encode_for_binding(values: list[Any]) -> list[Any]:
    """Return a column's converted values in types that the drivers of MySQL and SQLite accept."""
    if _BINDABLE.issuperset(map(type, values)):
        return values
    return [
        value
        if type(value) in _BINDABLE or (type(value) is int and value in INT64)
        else format_scalar(value)
        for value in values
    ]


def encode_for_copy(values: list[Any]) -> list[str]:
    """Return a column's converted values in the text format of PostgreSQL's COPY."""
    formats = {kind: _COPY_FORMATS.get(kind, format_scalar) for kind in {*map(type, values)}}
    return [_NULL if value is None else formats[type(value)](value) for value in values]


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace("\t", r"\t").replace("\n", r"\n").replace("\r", r"\r")


def _format_interval(value: timedelta) -> str:
    # PostgreSQL keeps days apart from hours. The explicit sign suits every IntervalStyle.
    sign, size = "-" if value < timedelta() else "+", abs(value)
    return f"{sign}{size.days} days {sign}{size.seconds}.{size.microseconds:06} seconds"


def _format_element(value: Any) -> str:
    """Format an array, or one of its elements."""
    if value is None:
        return "NULL"
    if type(value) is tuple:
        return "{" + ",".join(map(_format_element, value)) + "}"
    if type(value) is timedelta:
        value = _format_interval(value)
    text = rf"\x{value.hex()}" if type(value) is bytes else format_scalar(value)
    return quote_element(text)


_COPY_FORMATS: dict[type, Callable[[Any], str]] = {
    bool: str,
    int: str,
    date: str,
    datetime: str,
    float: repr,
    str: _escape,
    bytes: lambda value: rf"\\x{value.hex()}",
    timedelta: _format_interval,
    tuple: lambda value: _escape(_format_element(value)),
}
