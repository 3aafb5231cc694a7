"""Checks whether the good items of a partly failed record can safely be kept.

The items are tested with the reducer or the encoder that will receive them later, neither of which
has side effects. See ``client/pipeline/planning/skip_boundaries.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import date
from numbers import Number
from types import NoneType
from typing import Any

from map_reduce.execution.placed import without_place
from map_reduce.util.user_warnings import no_warnings

_TOTAL_TYPES = (Number, date, NoneType)
"""Types of aggregates that can be merged with the aggregates of other rows.

``str`` is omitted: "n/a" alone has a maximum, but it cannot be compared with other rows' numbers.
"""

_KEY_TYPES = (*_TOTAL_TYPES, str)


def produces_plain_aggregates(reducer: Callable[[Any, Any], Any], pairs: list[Any]) -> bool:
    """Return whether a built-in reducer turns these pairs into values that any table can store."""
    groups: dict[Any, list[Any]] = {}
    try:
        for key, value in pairs:
            groups.setdefault(key, []).append(value)
        # Suppress warnings, because these are only some of each key's values.
        with no_warnings():
            totals = [reducer(key, values) for key, values in groups.items()]
    except Exception:  # noqa: BLE001  a user's __add__ or __lt__ can raise anything
        return False
    return _are_flat(groups, _KEY_TYPES) and _are_flat(totals, _TOTAL_TYPES)


def can_encode(encode: Callable[[Any], Any], pairs: list[Any]) -> bool:
    """Return whether ``encode`` accepts the values of all these pairs."""
    try:
        for _, item in pairs:
            encode(without_place(item))
    except Exception:  # noqa: BLE001  any encoding error means that the record is bad
        return False
    return True


def _are_flat(values: Iterable[Any], types: tuple[type, ...]) -> bool:
    return all(isinstance(cell, types) for value in values for cell in _list_cells(value))


def _list_cells(value: Any) -> Iterable[Any]:
    """Return the cells of a value. A compound key is a tuple, and aggregates can be a dict."""
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, tuple) else [value]
