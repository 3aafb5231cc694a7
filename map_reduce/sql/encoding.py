"""Encodes converted values in the form in which the script passes them to the database.

For PostgreSQL that is the text format of COPY. For other databases it is a list of rows with
numbers, strings and bytes, which every driver can bind. Neither depends on the column's type.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from typing import Any

from map_reduce.sql.conversion import format_scalar
from map_reduce.sql.database import POSTGRESQL
from map_reduce.sql.inference import INT64

_BINDABLE = frozenset((type(None), bool, float, str, bytes))


def encode_cells(values: list[Any], backend: str) -> list[Any]:
    """Encode the converted values of a column."""
    if backend != POSTGRESQL:
        return [*map(to_bindable, values)]
    return [_COPY_FORMATS.get(type(value), format_scalar)(value) for value in values]


def join_cells(rows: Iterable[Sequence[Any]], backend: str) -> bytes | list[Sequence[Any]]:
    """Combine rows of encoded cells to the data of one statement."""
    if backend != POSTGRESQL:
        return [*rows]
    return ("\n".join(map("\t".join, rows)) + "\n").encode()


def to_bindable(value: Any) -> Any:
    """Return a scalar in a type that the drivers of MySQL and SQLite accept."""
    if type(value) in _BINDABLE or (type(value) is int and value in INT64):
        return value
    return format_scalar(value)


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace("\t", r"\t").replace("\n", r"\n").replace("\r", r"\r")


def _format_interval(value: timedelta) -> str:
    # PostgreSQL keeps days apart from hours. The explicit sign suits every IntervalStyle.
    return f"{value.days} days +{value.seconds}.{value.microseconds:06} seconds"


def _format_element(value: Any) -> str:
    """Format an array, or one of its elements."""
    if value is None:
        return "NULL"
    if type(value) is tuple:
        return "{" + ",".join(map(_format_element, value)) + "}"
    if type(value) is timedelta:
        value = _format_interval(value)
    text = rf"\x{value.hex()}" if type(value) is bytes else format_scalar(value)
    return '"' + text.replace("\\", r"\\").replace('"', r"\"") + '"'


_COPY_FORMATS: dict[type, Callable[[Any], str]] = {
    type(None): lambda _: r"\N",
    int: str,
    float: repr,
    str: _escape,
    bytes: lambda value: rf"\\x{value.hex()}",
    timedelta: _format_interval,
    tuple: lambda value: _escape(_format_element(value)),
}
