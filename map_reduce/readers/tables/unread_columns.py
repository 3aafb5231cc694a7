"""Skips the table columns that no step of a pipeline uses (column pruning).

Normally these columns are not read at all, as with ``columns=``. However, a run that skips bad
records treats a row as bad if any column has an invalid value, and other runs cache their outputs
for such a run to reuse. In those cases, the columns are read and validated in the Arrow format. If
the validation is inconclusive, the column stays in the batch and is converted like the others.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import pyarrow as pa
from pyarrow import types

from map_reduce.messages.splits import Rows
from map_reduce.readers.tables.files import TableFile
from map_reduce.readers.tables.plain_columns import has_valid_strings, is_extension, plain_values

_FIRST_DAY, _LAST_DAY = -719_160, 2_932_894
"""The range of days since 1970 that fall within the years 1 to 9999 in every time zone."""

_UNITS_IN_DAY = {"s": 86_400, "ms": 86_400 * 10**3, "us": 86_400 * 10**6, "ns": 86_400 * 10**9}

_ALWAYS_VALID = (
    *(types.is_integer, types.is_floating, types.is_boolean, types.is_null, types.is_decimal),
    *(types.is_binary, types.is_large_binary, types.is_fixed_size_binary, types.is_time),
)


def prune_unused_columns(table: TableFile, columns: tuple[str, ...], rows: Rows) -> set[str]:
    """Prune a table's unused columns, and return those that are still read only for validation.

    Args:
        columns: the columns that the user selected, in the file's spelling. () means all columns.
        rows: provides the unused columns, in the user's spelling.
    """
    stored = {field.name: field for field in table.schema}
    names = [name for name in columns or stored if name in stored]
    unseen = [name for name in names if table.wanted_names.get(name, name) in rows.unread]
    # Keep at least one column, because a batch without columns has no rows.
    unseen = unseen[len(unseen) == len(names) :]
    if not rows.decodes_unread:
        if unseen:
            table.select(tuple(name for name in names if name not in unseen))
        return set()
    keep_string_dictionaries(table, unseen)
    return {*unseen}


def keep_string_dictionaries(table: TableFile, names: Collection[str]) -> None:
    """Make a table keep these string columns dictionary-encoded, if that is faster."""
    fields = (field for field in table.schema if field.name in names)
    table.keep_dictionaries([field.name for field in fields if _is_text(field.type)])


def drop_validated_columns(batch: Any, unseen: Collection[str]) -> Any:
    """Return the batch without those ``unseen`` columns that contain only valid values."""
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
        return has_valid_strings(column)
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
        # Imported lazily, because the import takes about 50 ms.
        from pyarrow import compute

        numbers = column.view(pa.int32() if types.is_date32(kind) else pa.int64())
        return _are_in_date_range(compute.min_max(numbers).as_py().values(), units)
    return False


def _is_text(kind: Any) -> bool:
    return bool(types.is_string(kind) or types.is_large_string(kind)) or str(kind) == "string_view"


def _is_list(kind: Any) -> bool:
    return bool(types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind))


def _count_units_in_day(kind: Any) -> int:
    """Return the number of units per day for a date or timestamp type, or 0 for other types."""
    return _UNITS_IN_DAY[kind.unit] if types.is_timestamp(kind) else int(types.is_date32(kind))


def _are_in_date_range(values: Collection[int], units_in_day: int) -> bool:
    return all(_FIRST_DAY <= value // units_in_day <= _LAST_DAY for value in values)
