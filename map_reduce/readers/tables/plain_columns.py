"""Converts columns of the usual types in compiled code (``native/arrow_values.c``)."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date, datetime
from decimal import Decimal
from typing import Any

from pyarrow import ArrowInvalid, BaseExtensionType, types

from map_reduce.util.native import compiled

_PLACES_OF_UNITS = {"s": 0, "ms": 3, "us": 6}


def plain_values(column: Any) -> Sequence[Any] | None:
    """Return a sequence of what ``to_pylist`` returns, which makes each value when it is taken.
    None if the column's type or a value is not plain."""
    if compiled is None or not hasattr(column, "buffers"):  # it has chunks
        return None
    if (layout := _describe(column.type)) is None:
        return None
    if layout[0] in "sv" and not has_valid_texts(column):
        return None
    valid, items, *texts = (b"" if buffer is None else buffer for buffer in column.buffers())
    return compiled.arrow_values(*layout, column.offset, len(column), valid, items, tuple(texts))


def has_valid_texts(column: Any) -> bool:
    """Whether all texts of a column are UTF-8."""
    try:
        column.validate(full=True)
    except ArrowInvalid:
        return False
    return True


def is_extension(field: Any) -> bool:
    """Whether a field has an extension type, even if this process has not registered it."""
    is_named = b"ARROW:extension:name" in (field.metadata or {})
    return is_named or isinstance(field.type, BaseExtensionType)


def _describe(kind: Any) -> tuple[str, int, int, type | None] | None:
    """Return the letter of a type, the bytes of each entry, its decimal places, and its class."""
    if types.is_integer(kind):
        return "i" if types.is_signed_integer(kind) else "u", kind.bit_width // 8, 0, None
    if types.is_float64(kind) or types.is_float32(kind):
        return "f", kind.bit_width // 8, 0, None
    if types.is_string(kind) or types.is_large_string(kind):
        return "s", 4 if types.is_string(kind) else 8, 0, None
    if str(kind) == "string_view":  # older releases lack a test for it
        return "v", 16, 0, None
    if types.is_date32(kind):
        return "d", 4, 0, date
    if types.is_decimal(kind):
        return "D", kind.byte_width, kind.scale, Decimal
    if types.is_timestamp(kind) and kind.tz is None and kind.unit in _PLACES_OF_UNITS:
        return "t", 8, _PLACES_OF_UNITS[kind.unit], datetime
    return None
