"""Recognises the cells that are certain to fit an Arrow column.

Any other cell is checked by a slow trial conversion, so that an error can name its record.
"""

from __future__ import annotations

import re
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import cache
from pathlib import PurePath
from typing import Any
from uuid import UUID

from map_reduce.util.library_values import is_null_marker, is_saved_as_string
from map_reduce.util.native import compiled
from map_reduce.writers.nested_arrays import is_nested_array
from map_reduce.writers.values import has_arrow_unit, is_number_or_vector

TABLE_SCALARS = frozenset((str, float, bool, bytes, date, datetime, type(None)))

_DIGITS_MAX = 76
"""The precision of Arrow's widest decimal type."""

_DURATION_DAYS_MAX = 106_751_991
"""Maximum length of an Arrow duration, which is stored as microseconds in 64 bits."""


def is_known_to_fit_arrow(cell: Any) -> bool:
    """Return whether a copied cell is certain to fit Arrow."""
    kind = type(cell)
    if kind in TABLE_SCALARS or (compiled and compiled.copy_plain_cell(cell) is not None):
        return True
    # The precision that a Decimal needs is at most its written digits plus the zeros that its
    # exponent implies.
    if kind is Decimal:
        return bool(cell.is_finite() and len(str(cell)) + abs(cell.adjusted()) <= _DIGITS_MAX)
    if kind is int:
        # Ints beyond 64 bits become decimals.
        return bool(cell.bit_length() <= 128)
    if kind.__name__ == "Timestamp" and kind.__module__.startswith("pandas"):
        # Arrow accepts all named zones, such as Europe/Berlin.
        is_plain_zone = re.fullmatch(r"None|UTC|\w+/[\w/]+", str(cell.tzinfo))
        return bool(is_plain_zone and 1 < cell.year < 9999)
    if kind.__name__ in ("datetime64", "timedelta64"):
        # Other units fit if they can be converted to a date or to seconds.
        return has_arrow_unit(cell.dtype) or isinstance(cell.item(), date | timedelta | None)
    return (
        _fits_when_nested(cell)
        or isinstance(cell, str | PurePath)
        or is_null_marker(cell)
        or is_saved_as_string(kind)
    )


@cache
def _accepts_uuids() -> bool:
    """Return whether the installed version of pyarrow converts UUIDs."""
    try:
        import pyarrow as pa

        pa.array([UUID(int=0)])
    except (ImportError, ValueError):
        return False
    return True


def _fits_when_nested(value: Any) -> bool:
    """Return whether a value is certain to fit an Arrow type, even inside a list or dict."""
    kind = type(value)
    if kind is int:
        return bool(value.bit_length() < 64)
    if kind is UUID:
        return _accepts_uuids()
    if kind is timedelta:
        return bool(abs(value.days) < _DURATION_DAYS_MAX)
    if kind is str:
        # This rules out lone surrogates, which are neither ASCII nor printable.
        return bool(value.isascii() or value.isprintable())
    if kind is dict:
        return all(
            type(key) is str and _fits_when_nested(key) and _fits_when_nested(item)
            for key, item in value.items()
        )
    if kind is tuple:
        return all(map(_fits_when_nested, value))
    if kind is list:
        kinds = set(map(type, value))
        if kinds == {UUID}:
            return _accepts_uuids()
        if kinds == {tuple}:
            layouts = {tuple(map(type, item)) for item in value}
            is_flat = len(layouts) == 1 and {str, int, float}.issuperset(*layouts)
            return is_flat and all(map(_fits_when_nested, value))
        return len(kinds) <= 1 and kinds <= {str, int, float} and all(map(_fits_when_nested, value))
    return kind in TABLE_SCALARS or is_number_or_vector(value) or is_nested_array(value)
