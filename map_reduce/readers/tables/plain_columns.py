"""Converts columns of the usual types in compiled code (``native/arrow_values.c``)."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date, datetime
from decimal import Decimal
from typing import Any

from pyarrow import types

from map_reduce.util.native import compiled

_PLACES_OF_UNITS = {"s": 0, "ms": 3, "us": 6}


def plain_values(column: Any, *, defers: bool = False) -> list[Any] | None:
    """Return what ``to_pylist`` returns; None if the column's type or a value is not plain.

    Args:
        defers: whether decimals may stay texts.
    """
    if compiled is None or not hasattr(column, "buffers"):  # it has chunks
        return None
    if (layout := _describe(column.type)) is None:
        return None
    valid, items, *texts = (b"" if buffer is None else buffer for buffer in column.buffers())
    buffers = valid, items, tuple(texts)
    return compiled.arrow_values(*layout, column.offset, len(column), *buffers, defers)


def lazy_rows(batch: Any) -> Sequence[dict[str, Any]] | None:
    """Return rows that become dicts when they are taken; None unless all columns are plain."""
    fields = [*batch.schema]
    if compiled is None or not all(map(_is_plain, fields)):
        return None
    columns = []
    for field, column in zip(fields, batch.columns, strict=True):
        if (values := plain_values(column, defers=True)) is None:
            return None
        columns.append((field.name, values, Decimal if types.is_decimal(field.type) else None))
    return compiled.LazyRows(tuple(columns), batch.num_rows)


def _is_plain(field: Any) -> bool:
    is_extension = b"ARROW:extension:name" in (field.metadata or {})
    return not is_extension and _describe(field.type) is not None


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
