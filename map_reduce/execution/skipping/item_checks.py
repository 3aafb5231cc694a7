"""Tries the good items of a record with a bad one on the reducer or the encoder that gets them
later (``client/pipeline/planning/skip_boundaries.py``). Neither has side effects."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import date
from numbers import Number
from types import NoneType
from typing import Any

from map_reduce.execution.placed import without_place
from map_reduce.util.user_warnings import no_warnings

_TOTAL_TYPES = (Number, date, NoneType)
"""Text is missing, since the maximum of "n/a" alone exists, but not with another row's numbers."""

_KEY_TYPES = (*_TOTAL_TYPES, str)


def give_plain_totals(reducer: Callable[[Any, Any], Any], pairs: list[Any]) -> bool:
    """Whether a ready-made reducer makes totals of these pairs that any table can hold."""
    groups: dict[Any, list[Any]] = {}
    try:
        for key, value in pairs:
            groups.setdefault(key, []).append(value)
        with no_warnings():  # these values are only some of their key's
            totals = [reducer(key, values) for key, values in groups.items()]
    except Exception:  # noqa: BLE001  a class's own + or < can raise anything
        return False
    return _are_flat(groups, _KEY_TYPES) and _are_flat(totals, _TOTAL_TYPES)


def can_encode(encode: Callable[[Any], Any], pairs: list[Any]) -> bool:
    """Whether the values of these pairs can be saved."""
    try:
        for _, item in pairs:
            encode(without_place(item))
    except Exception:  # noqa: BLE001  any error of an encoder makes a bad record
        return False
    return True


def _are_flat(values: Iterable[Any], types: tuple[type, ...]) -> bool:
    return all(isinstance(cell, types) for value in values for cell in _list_cells(value))


def _list_cells(value: Any) -> Iterable[Any]:
    """A key of several columns is a tuple, and several figures are a dict."""
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, tuple) else [value]
