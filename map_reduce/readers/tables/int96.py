"""Reads the INT96 timestamps that Spark, Hive and Impala write to Parquet files.

INT96 has nanosecond precision for any year, but pyarrow reads it into 64 bits. In nanoseconds,
years outside 1677 to 2262 overflow silently. In microseconds, the last digits are lost. Such
columns are therefore read in both units, and each row uses the unit that fits its values.

Some pyarrow releases write times before 1970 with a negative time of day. Such a time is correct in
nanoseconds, but 584 years too late in microseconds. It can be recognized because it is not a whole
number of microseconds, whereas the distant dates that pyarrow writes always are.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Iterator
from typing import Any

import pyarrow as pa
from pyarrow import compute, types

_MICROSECONDS_MAX = (1 << 63) // 1000 - 1
"""Maximum number of microseconds from 1970 for which nanoseconds fit in 64 bits."""


def overflowing_columns(file: Any, coarse: Any) -> list[str]:
    """Return the names of the columns in which nanosecond timestamps can overflow.

    Args:
        file: a Parquet file that reads INT96 as nanoseconds.
        coarse: the same file, opened to read INT96 as microseconds.
    """
    fields = zip(file.schema_arrow, coarse.schema_arrow, strict=True)
    names = [fine.name for fine, other in fields if fine.type != other.type]
    stored = (file.metadata.metadata or {}).get(b"ARROW:schema")
    if stored is None or not is_from_pyarrow(file):
        return names
    original = pa.ipc.read_schema(pa.py_buffer(base64.b64decode(stored)))
    safe = {
        field.name
        for field in original
        if types.is_timestamp(field.type) and field.type.unit == "ns"
    }
    return [name for name in names if name not in safe]


def is_from_pyarrow(file: Any) -> bool:
    """Return whether a Parquet file was written by pyarrow or its underlying C++ library."""
    return (file.metadata.created_by or "").startswith("parquet-cpp")


def repair_overflows(
    batches: Iterable[Any], in_microseconds: Iterator[Any], *, from_pyarrow: bool
) -> Iterator[Any]:
    """Yield the batches, substituting microsecond values where nanoseconds have overflowed.

    Args:
        batches: the rows, with INT96 read as nanoseconds.
        in_microseconds: the same rows in microseconds, with only the columns that can overflow.
    """
    for coarse, batch in _zip_aligned_batches(in_microseconds, iter(batches)):
        yield from _repair(batch, coarse, from_pyarrow)


def _zip_aligned_batches(
    batches: Iterator[Any], others: Iterator[Any]
) -> Iterator[tuple[Any, Any]]:
    """Yield pairs of batches with the same rows, even if the readers' batch sizes differ."""
    other = None
    for batch in batches:
        while batch.num_rows:
            if other is None or not other.num_rows:
                other = next(others)
            rows = min(batch.num_rows, other.num_rows)
            yield batch.slice(0, rows), other.slice(0, rows)
            batch = batch.slice(rows)
            other = other.slice(rows)


def _repair(batch: Any, coarse: Any, from_pyarrow: bool) -> Iterator[Any]:
    fields = [*batch.schema]
    columns = batch.columns
    for field, column in zip(coarse.schema, coarse.columns, strict=True):
        at = batch.schema.get_field_index(field.name)
        needs = [
            _find_required_time_units(*pair, from_pyarrow)
            for pair in _iter_timestamp_arrays(columns[at], column)
        ]
        if not any(microseconds for microseconds, _ in needs):
            continue
        if batch.num_rows > 1 and any(nanoseconds for _, nanoseconds in needs):
            half = batch.num_rows // 2
            yield from _repair(batch.slice(0, half), coarse.slice(0, half), from_pyarrow)
            yield from _repair(batch.slice(half), coarse.slice(half), from_pyarrow)
            return
        fields[at] = field
        columns[at] = column
    yield pa.RecordBatch.from_arrays(columns, schema=pa.schema(fields, batch.schema.metadata))


def _iter_timestamp_arrays(fine: Any, coarse: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each INT96 array nested in a column, as integer nanoseconds and microseconds."""
    kind = fine.type
    if kind == coarse.type:
        return
    if types.is_timestamp(kind):
        yield fine.view(pa.int64()), coarse.view(pa.int64())
    else:
        for pair in zip(_child_arrays(fine), _child_arrays(coarse), strict=True):
            yield from _iter_timestamp_arrays(*pair)


def _child_arrays(array: Any) -> list[Any]:
    if isinstance(array.type, pa.BaseExtensionType):
        return [array.storage]
    if types.is_struct(array.type):
        return list(array.flatten())
    # Map arrays do not support flatten().
    if types.is_map(array.type):
        start, end = array.offsets[0].as_py(), array.offsets[-1].as_py()
        return [array.values.slice(start, end - start)]
    return [array.flatten()]


def _find_required_time_units(
    nanoseconds: Any, microseconds: Any, from_pyarrow: bool
) -> tuple[bool, bool]:
    """Determine which time units are needed to represent the timestamps correctly.

    Return two flags: whether any value needs microseconds because nanoseconds overflow, and whether
    any value needs nanosecond precision.
    """
    # Both sides of the comparison wrap around in the same way if they overflow.
    is_whole = compute.equal(nanoseconds, compute.multiply(microseconds, 1000))
    overflows = compute.greater(compute.abs(microseconds), _MICROSECONDS_MAX)
    if from_pyarrow:
        overflows = compute.and_(overflows, is_whole)
    is_fine = compute.invert(compute.or_(overflows, is_whole))
    return bool(compute.any(overflows).as_py()), bool(compute.any(is_fine).as_py())
