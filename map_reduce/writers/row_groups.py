"""Divides tables into Parquet row groups that depend only on the rows (``chunking.py``)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import pyarrow as pa

_OFFSET_BYTES = 4


class FixedRowGroups:
    """Collects tables that have the same schema, and releases them as row groups.

    A group has ``rows_max`` rows. That number is halved until the group fits in ``bytes_max``.
    """

    def __init__(self, rows_max: int, bytes_max: int) -> None:
        self._rows_max = rows_max
        self._bytes_max = bytes_max
        self._tables: list[Any] = []
        self._rows = 0
        # The memory that the tables use. Unlike the size of their values, it depends on the chunks.
        self._memory_bytes = 0
        # The size of the values in the first `_measured` tables.
        self._value_bytes = 0
        self._measured = 0

    def add(self, table: Any) -> Iterator[Any]:
        """Add a table, and yield the groups that are full."""
        self._append(table)
        while self._rows >= self._rows_max or (self._rows and self._is_too_large()):
            yield self._take_full_group()

    def take_rest(self) -> list[Any]:
        """Return the remaining rows as one contiguous table, or [] if no table is waiting."""
        tables = self._take_all()
        return [_make_contiguous(pa.concat_tables(tables))] if tables else []

    def _append(self, table: Any) -> None:
        self._tables.append(table)
        self._rows += len(table)
        self._memory_bytes += _estimate_memory(table)

    def _take_all(self) -> list[Any]:
        tables = self._tables
        self._tables = []
        self._rows = self._memory_bytes = self._value_bytes = self._measured = 0
        return tables

    def _is_too_large(self) -> bool:
        # Most groups are far below the limit, and need not be measured.
        if 2 * self._memory_bytes < self._bytes_max:
            return False
        self._value_bytes += sum(map(_measure_table, self._tables[self._measured :]))
        self._measured = len(self._tables)
        return self._value_bytes > self._bytes_max

    def _take_full_group(self) -> Any:
        is_too_large = self._is_too_large()
        waiting = pa.concat_tables(self._take_all())
        rows = self._rows_max
        while is_too_large and rows > 1 and _measure_table(waiting[:rows]) > self._bytes_max:
            rows //= 2
        if rows < len(waiting):
            self._append(waiting[rows:])
        return _make_contiguous(waiting[:rows])


def _estimate_memory(table: Any) -> int:
    try:
        return int(table.nbytes)
    except TypeError:
        # pyarrow cannot compute the size of a slice of a view type.
        return int(table.get_total_buffer_size())


def _make_contiguous(table: Any) -> Any:
    """Return a table whose columns have one chunk, because Parquet pages end with a chunk."""
    # pyarrow cannot unify the dictionaries of every type, and the writer accepts any chunks.
    try:
        return table.combine_chunks()
    except pa.ArrowException:
        return table


def _measure_table(table: Any) -> int:
    return _measure_all(chunk for column in table.columns for chunk in column.chunks)


def _measure_all(arrays: Iterable[Any]) -> int:
    return sum(map(_measure, arrays))


def _measure(array: Any) -> int:
    """Return the size of an array's values, which is the sum of the sizes of any slices of it."""
    kind = array.type
    if not len(array) or pa.types.is_null(kind):
        return 0
    if isinstance(array, pa.ExtensionArray):
        return _measure(array.storage)
    if pa.types.is_struct(kind):
        return _measure_all(array.flatten())
    if pa.types.is_map(kind):
        entries = pa.struct([kind.key_field, kind.item_field])
        return _measure(array.view(pa.list_(entries)))
    offset_bytes = _OFFSET_BYTES * len(array)
    if kind.num_fields:
        return offset_bytes + _measure(array.flatten())
    if isinstance(array, pa.StringArray | pa.BinaryArray):
        return offset_bytes + _measure_strings(array, "i")
    if isinstance(array, pa.LargeStringArray | pa.LargeBinaryArray):
        return offset_bytes + _measure_strings(array, "q")
    if str(kind).endswith("_view"):
        return _measure(array.cast(pa.large_binary()))
    return int(kind.bit_width // 8 * len(array))


def _measure_strings(array: Any, offset_format: str) -> int:
    """Return the total length of an array's strings, without importing ``pyarrow.compute``."""
    offsets = memoryview(array.buffers()[1]).cast("B").cast(offset_format)  # type: ignore[call-overload]
    return int(offsets[array.offset + len(array)] - offsets[array.offset])


def with_default_item_names(field: Any) -> Any:
    """Return a field whose lists name their items as Arrow does.

    Reading a Parquet file renames these items, and a file stores the names in its metadata.
    """
    kind = field.type
    if pa.types.is_struct(kind):
        return field.with_type(pa.struct([*map(with_default_item_names, kind)]))
    if pa.types.is_map(kind):
        item = with_default_item_names(kind.item_field)
        return field.with_type(pa.map_(kind.key_field, item, kind.keys_sorted))
    is_fixed = pa.types.is_fixed_size_list(kind)
    if not (is_fixed or pa.types.is_list(kind) or pa.types.is_large_list(kind)):
        return field
    item = with_default_item_names(kind.value_field).with_name("item")
    if pa.types.is_large_list(kind):
        return field.with_type(pa.large_list(item))
    return field.with_type(pa.list_(item, kind.list_size if is_fixed else -1))
