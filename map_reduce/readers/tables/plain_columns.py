"""Converts Arrow columns of common types with the C extension (``native/arrow_values.c``)."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date, datetime
from decimal import Decimal
from typing import Any

from pyarrow import ArrowInvalid, BaseExtensionType, types

from map_reduce.util.native import compiled

_DIGITS_BY_UNIT = {"s": 0, "ms": 3, "us": 6}


def plain_values(column: Any) -> Sequence[Any] | None:
    """Return a lazy sequence of the values that ``to_pylist`` would return.

    Returns None if the C extension does not support the column's type or one of its values.
    """
    # Chunked arrays have no buffers() method.
    if compiled is None or not hasattr(column, "buffers"):
        return None
    if (layout := _describe(column.type)) is None:
        return None
    if layout[0] in "sv" and not has_valid_strings(column):
        return None
    valid, items, *texts = (b"" if buffer is None else buffer for buffer in column.buffers())
    return compiled.arrow_values(*layout, column.offset, len(column), valid, items, tuple(texts))


def has_valid_strings(column: Any) -> bool:
    """Return whether all strings in a column are valid UTF-8."""
    try:
        column.validate(full=True)
    except ArrowInvalid:
        return False
    return True


def is_extension(field: Any) -> bool:
    """Return whether a field has an extension type, even if this process has not registered it."""
    is_named = b"ARROW:extension:name" in (field.metadata or {})
    return is_named or isinstance(field.type, BaseExtensionType)


def _describe(kind: Any) -> tuple[str, int, int, type | None] | None:
    """Return an Arrow type's code letter, item size, decimal places and Python class, or None."""
    if types.is_integer(kind):
        return "i" if types.is_signed_integer(kind) else "u", kind.bit_width // 8, 0, None
    if types.is_float64(kind) or types.is_float32(kind):
        return "f", kind.bit_width // 8, 0, None
    if types.is_string(kind) or types.is_large_string(kind):
        return "s", 4 if types.is_string(kind) else 8, 0, None
    # Older pyarrow releases have no is_string_view().
    if str(kind) == "string_view":
        return "v", 16, 0, None
    if types.is_date32(kind):
        return "d", 4, 0, date
    if types.is_decimal(kind):
        return "D", kind.byte_width, kind.scale, Decimal
    if types.is_timestamp(kind) and kind.tz is None and kind.unit in _DIGITS_BY_UNIT:
        return "t", 8, _DIGITS_BY_UNIT[kind.unit], datetime
    return None
