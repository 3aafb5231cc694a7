"""Scans the record batches of Parquet and Arrow files for the requested cells.

pyarrow decodes the columns, and ``native/scan_arrow.c`` reads their buffers. If a column has an
unsupported type, or a row has a value that Python cannot represent, the rows are converted to dicts
instead.
"""

from __future__ import annotations

import datetime
from collections.abc import Iterable, Iterator
from typing import Any

import pyarrow as pa
from pyarrow import types

from map_reduce.readers.columns import cells
from map_reduce.readers.columns.cells import CellSelection, ColumnRecords, ScannedRows
from map_reduce.readers.tables.arrow_values import has_string_dictionary, simplify
from map_reduce.readers.tables.plain_columns import has_valid_strings, is_extension
from map_reduce.readers.tables.rows import ROWS_MAX, read_record_batches, to_dicts
from map_reduce.readers.tables.unread_columns import drop_validated_columns
from map_reduce.readers.text.lines import ChunkWithProgress, Lines
from map_reduce.util.native import compiled

DECIMAL_PLACES_MAX = 38

_INT_MIN = -(1 << 63)
_INT_MAX = (1 << 63) - 1


def scan_table(
    lines: Lines, chunks: Iterable[ChunkWithProgress], number: int, wanted: CellSelection
) -> Iterator[ColumnRecords]:
    """Yield a table's rows, numbered from ``number``. Raises like the table reader."""
    for batch, bytes_in in read_record_batches(lines, chunks):
        has_all = {*wanted.names} <= {*batch.schema.names}
        rows = (
            batch.select(wanted.projected_columns)
            if has_all and wanted.projected_columns
            else batch
        )
        scans = has_all and wanted.scans and _are_other_columns_valid(rows, wanted.names)
        columns = _describe_columns(rows, wanted) if scans else None
        start = 0
        unusual_rows = 1 if columns else ROWS_MAX
        while start < len(rows):
            if columns:
                assert compiled is not None
                found, end = compiled.scan_arrow(columns, *wanted.roles, len(rows), start)
                if end > start:
                    yield range(number + start, number + end), ScannedRows(found), bytes_in
                if end - start >= cells.PLAIN_ROWS_MIN:
                    unusual_rows = 1
                start = end
            if (end := min(len(rows), start + unusual_rows)) > start:
                dicts = to_dicts(lines, simplify(rows.slice(start, end - start)), number + start)
                yield range(number + start, number + end), dicts, bytes_in
            start = end
            unusual_rows = min(4 * unusual_rows, ROWS_MAX)
        number += len(rows)


def _are_other_columns_valid(batch: Any, names: tuple[str, ...]) -> bool:
    """Return whether all values are known to be valid in the columns not listed in ``names``."""
    return len(drop_validated_columns(batch, {*batch.schema.names} - {*names}).columns) == len(
        names
    )


def _describe_columns(batch: Any, wanted: CellSelection) -> tuple[Any, ...] | None:
    """Describe the requested columns for the C scanner. Return None if any is unsupported."""
    descriptions = []
    for index, name in enumerate(wanted.function.all):
        field = batch.schema.field(name)
        column = batch.column(name)
        is_number = wanted.function.is_number and index == len(wanted.function.fields)
        has_codes = has_string_dictionary(column)
        column = column if has_codes else _to_plain_layout(column)
        values = column.dictionary if has_codes else column
        kind = _find_kind(values.type, is_number)
        if kind is None or is_extension(field):
            return None
        if kind == cells.TEXT and not has_valid_strings(values):
            return None
        minimum = _INT_MIN
        maximum = len(values) - 1 if has_codes else _INT_MAX
        if unit := cells.TIME_UNITS.get(kind):
            minimum = (datetime.datetime.min - cells.EPOCH) // unit
            maximum = (datetime.datetime.max - cells.EPOCH) // unit
        valid, codes, _ = _list_buffers(column)
        buffers = valid, *_list_buffers(values)[1:], codes
        int_type = column.type.index_type if has_codes else column.type
        layout = _count_item_bytes(values.type), not types.is_unsigned_integer(int_type)
        code_bytes = _count_item_bytes(int_type) if has_codes else 0
        descriptions.append((kind, *layout, minimum, maximum, column.offset, *buffers, code_bytes))
    return tuple(descriptions)


def _list_buffers(column: Any) -> list[Any]:
    return [b"" if buffer is None else buffer for buffer in [*column.buffers(), None][:3]]


def _to_plain_layout(column: Any) -> Any:
    """Cast a string-view or dictionary-encoded string column to a plain string array."""
    kind = column.type.value_type if types.is_dictionary(column.type) else column.type
    if kind == column.type and str(kind) != "string_view":
        return column
    if str(kind) not in ("string", "large_string", "string_view"):
        return column
    try:
        return column.cast(pa.large_string())
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError):
        # The scanner rejects this layout, so the regular reader handles the column.
        return column


def _find_kind(kind: Any, is_number: bool) -> int | None:
    """Return the scanner's cell kind for an Arrow type, or None if the type is unsupported."""
    if types.is_integer(kind):
        return cells.INT
    if types.is_float64(kind) or types.is_float32(kind):
        return cells.FLOAT
    if types.is_string(kind) or types.is_large_string(kind):
        return cells.TEXT
    if types.is_boolean(kind):
        return cells.BOOL
    if types.is_decimal(kind) and kind.byte_width <= 16 and 0 <= kind.scale <= DECIMAL_PLACES_MAX:
        if is_number and not kind.scale:
            return cells.INT
        return cells.DECIMAL + int(kind.scale)
    if is_number:
        return None
    if types.is_timestamp(kind) and kind.tz is None:
        return cells.TIMESTAMPS.get(kind.unit)
    return cells.DATE if types.is_date32(kind) else None


def _count_item_bytes(kind: Any) -> int:
    """Return the size in bytes of a fixed-width value, or of an offset in a string array."""
    if types.is_string(kind) or types.is_large_string(kind):
        return 4 if types.is_string(kind) else 8
    return max(1, int(kind.bit_width) // 8)
