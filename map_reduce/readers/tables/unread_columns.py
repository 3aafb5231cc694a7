"""Leaves out the columns of a table that no step of a pipeline can see.

They are not read, as with ``columns=``. But a run that skips bad records counts a row as bad for a
value in any column, and other runs store their outputs for it in the cache. There, these columns
are read and checked in Arrow's form. If that leaves a doubt, a column stays in the batch, and is
converted like the others.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import pyarrow as pa
from pyarrow import types

from map_reduce.messages.splits import Rows
from map_reduce.readers.tables.files import TableFile
from map_reduce.readers.tables.plain_columns import has_valid_texts, is_extension, plain_values

_FIRST_DAY, _LAST_DAY = -719_160, 2_932_894
"""The days since 1970 that are in the years 1 to 9999 in every time zone."""

_UNITS_IN_DAY = {"s": 86_400, "ms": 86_400 * 10**3, "us": 86_400 * 10**6, "ns": 86_400 * 10**9}

_ALWAYS_VALID = (
    *(types.is_integer, types.is_floating, types.is_boolean, types.is_null, types.is_decimal),
    *(types.is_binary, types.is_large_binary, types.is_fixed_size_binary, types.is_time),
)


def leave_out(table: TableFile, columns: tuple[str, ...], rows: Rows) -> set[str]:
    """Let a table read fewer columns, and return those that it reads only to check them.

    Args:
        columns: the ones that the user has chosen, as the file spells them; () means all.
        rows: has the unread columns, in the user's spelling.
    """
    stored = {field.name: field for field in table.schema}
    names = [name for name in columns or stored if name in stored]
    unseen = [name for name in names if table.wanted_names.get(name, name) in rows.unread]
    unseen = unseen[len(unseen) == len(names) :]  # a batch needs a column to have rows
    if not rows.decodes_unread:
        if unseen:
            table.select(tuple(name for name in names if name not in unseen))
        return set()
    keep_text_codes(table, unseen)
    return {*unseen}


def keep_text_codes(table: TableFile, names: Collection[str]) -> None:
    """Let a table give the texts in these columns as codes for a dictionary, if that saves time."""
    fields = (field for field in table.schema if field.name in names)
    table.keep_dictionaries([field.name for field in fields if _is_text(field.type)])


def drop_checked(batch: Any, unseen: Collection[str]) -> Any:
    """Return a batch without those of the columns whose values are all valid."""
    kept = [
        at
        for at, field in enumerate(batch.schema)
        if field.name not in unseen or not _are_valid(field, batch.column(at))
    ]
    return batch if len(kept) == batch.num_columns else batch.select(kept)


def _is_always_valid(field: Any) -> bool:
    kind = field.type
    if is_extension(field):
        return False
    if _is_list(kind):
        return _is_always_valid(kind.value_field)
    return any(test(kind) for test in _ALWAYS_VALID)


def _are_valid(field: Any, column: Any) -> bool:
    kind = field.type
    if is_extension(field):
        return False
    if _is_text(kind):
        return has_valid_texts(column)
    if types.is_dictionary(kind):
        return _are_valid(pa.field("", kind.value_type), column.dictionary)
    if _is_always_valid(field) or column.null_count == len(column):
        return True
    if _is_list(kind):
        return _are_valid(kind.value_field, column.flatten())
    if types.is_struct(kind):
        has_unique_names = len({part.name for part in kind}) == kind.num_fields
        return has_unique_names and all(map(_are_valid, kind, column.flatten()))
    if units := _count_units_in_day(kind):
        if plain_values(column) is not None:
            return True
        from pyarrow import compute  # late: it takes about 50 ms

        numbers = column.view(pa.int32() if types.is_date32(kind) else pa.int64())
        return _are_in_calendar(compute.min_max(numbers).as_py().values(), units)
    return False


def _is_text(kind: Any) -> bool:
    return bool(types.is_string(kind) or types.is_large_string(kind)) or str(kind) == "string_view"


def _is_list(kind: Any) -> bool:
    return bool(types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind))


def _count_units_in_day(kind: Any) -> int:
    """Return 0 for a type that is no date or timestamp."""
    return _UNITS_IN_DAY[kind.unit] if types.is_timestamp(kind) else int(types.is_date32(kind))


def _are_in_calendar(values: Collection[int], units_in_day: int) -> bool:
    return all(_FIRST_DAY <= value // units_in_day <= _LAST_DAY for value in values)
