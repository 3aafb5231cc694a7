"""Marks the values of a query that a load would otherwise take for something else.

Stored results can contain these classes, so their names must not change.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from decimal import Decimal
from operator import is_not
from typing import Any


class FloatNan(float):
    """A NaN from a database. Any other NaN stands for a missing value, as in pandas."""


class DecimalNan(Decimal):
    """The same for a Decimal."""


class JsonString(str):
    """A JSON value that is a string. Any other string stands for JSON text."""


class JsonNumber(float):
    """The float that is nearest to a JSON number with more digits, which are in ``exact``."""

    __slots__ = ("exact",)

    exact: Decimal


_TO_PLAIN: dict[type, Callable[[Any], Any]] = {
    FloatNan: float,
    DecimalNan: Decimal,
    JsonString: str.__str__,
    JsonNumber: float,
}


def without_marks(value: Any) -> Any:
    """Return a value in which this module's classes are replaced with their bases."""
    return _replace(value, _TO_PLAIN, {})


def with_exact_numbers(value: Any) -> Any:
    """Return a value in which each ``JsonNumber`` is replaced with its Decimal."""
    return _replace(value, {JsonNumber: lambda number: number.exact}, {})


def _replace(value: Any, rules: Mapping[type, Callable[[Any], Any]], seen: dict[int, Any]) -> Any:
    """Apply the rules inside lists, tuples and dicts. Only containers that change are copied."""
    kind = type(value)
    if kind in rules:
        return rules[kind](value)
    if kind not in (list, tuple, dict):
        return value
    if id(value) not in seen:
        seen[id(value)] = value
        old = value.values() if kind is dict else value
        if not {list, tuple, dict, *rules}.isdisjoint(map(type, old)):
            new = [_replace(one, rules, seen) for one in old]
            if any(map(is_not, old, new)):
                seen[id(value)] = kind(zip(value, new, strict=True) if kind is dict else new)
    return seen[id(value)]
