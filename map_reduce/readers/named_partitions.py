"""Adds partition columns to rows, from folder names such as ``year=2026``.

This module is imported only if an input has such columns.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from map_reduce.errors import InputUnreadableError, did_you_mean, shown
from map_reduce.messages.splits import ColumnType, Rows
from map_reduce.readers.csv.cell_types import CellReader, TypeMismatch
from map_reduce.readers.record_kind import NumberedRecords
from map_reduce.readers.tables.partition_columns import (
    find_raw_partition_values,
    parse_partition_columns,
)
from map_reduce.readers.tables.pyarrow_import import import_pyarrow
from map_reduce.readers.text.lines import Lines
from map_reduce.util.column_names import find_name

_ARROW_TYPES = {
    "int": "int64",
    "float": "float64",
    "bool": "bool",
    "date": "date32",
    "datetime": "timestamp[us]",
    "str": "string",
}


def read_partitions(path: str, rows: Rows) -> dict[str, Any]:
    """Return the partition values in a file's path, which apply to all rows of the file.

    Raises:
        InputUnreadableError: a column is missing from the path, or its value has the wrong type.
    """
    texts = find_raw_partition_values(path)
    values = {}
    for name, kind in rows.partitions or ():
        if name not in texts:
            raise InputUnreadableError(
                f"{path!r} is not in a folder such as {name}=…, but partitions= names the column "
                f"{name!r}{did_you_mean(name, [*texts])}"
            )
        value = text = texts[name]
        if text is not None and kind != "str":
            value = CellReader(ColumnType(name, kind, ".")).read_cell(text)
        if isinstance(value, TypeMismatch):
            raise InputUnreadableError(
                f"the folder of {path!r} has {shown(text)} for {name!r}, "
                f"{value.reason.partition(';')[0]}. To read it as text, pass "
                f"partitions={{{name!r}: str}}"
            )
        values[name] = value
    return values


def read_partition_scalars(path: str, rows: Rows) -> dict[str, Any]:
    """Like :func:`read_partitions`, but return missing values as typed Arrow nulls."""
    pa = import_pyarrow()
    values = read_partitions(path, rows)
    for name, kind in rows.partitions or ():
        if values[name] is None and kind in _ARROW_TYPES:
            values[name] = pa.scalar(None, pa.type_for_alias(_ARROW_TYPES[kind]))
    return values


def add_partitions(lines: Lines, batches: Iterable[NumberedRecords]) -> Iterator[NumberedRecords]:
    """Yield the batches with partition columns added. Raises like :func:`read_partitions`."""
    rows = lines.format.rows
    named = read_partitions(lines.path, rows)
    wanted = [name for name, _ in rows.found_partitions if not find_name(name, rows.columns)]
    found = parse_partition_columns(lines.path, wanted, (), rows.found_partitions).items()
    for batch in batches:
        for record in batch[1]:
            if type(record) is dict:
                record.update(named)
                for name, value in found:
                    record.setdefault(name, value)
        yield batch
