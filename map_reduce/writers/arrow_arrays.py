"""Converts Python values to arrays of pyarrow without changing a value.

pyarrow chooses the type of an array by its first values, and forces the others into it: a datetime
after a date loses its time, a number after a datetime becomes a time in 1970, text next to bytes
becomes bytes. So unless all values have one type that is known to be safe, the array is converted
back and compared with them.

These differences are accepted, because a column has only one type: an int becomes an equal float
or Decimal, a float next to Decimals becomes an equal Decimal, a tuple or set becomes a list, a dict
gets None for the keys of other dicts, and a time with a zone becomes the same instant in the zone
of the column.

This module is imported only if results become a table.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import chain
from typing import Any

import pyarrow as pa
from pyarrow import types

from map_reduce.errors import shown
from map_reduce.util.native import kinds_of
from map_reduce.writers.empty_dicts import PLACEHOLDER

CONVERSION_ERRORS = (
    pa.ArrowCapacityError,
    pa.ArrowIndexError,
    pa.ArrowKeyError,
    pa.ArrowNotImplementedError,
    OverflowError,
    TypeError,
    ValueError,
)
"""What the functions of this module raise if values do not fit. ``ArrowException`` would also
include a lack of memory."""


_SAFE_TOGETHER = ({int, float}, {int, Decimal}, {str}, {bytes}, {bool}, {date}, {timedelta})
"""Types for which pyarrow either is exact or raises an error."""


_FLOATS_AS_DECIMALS = pa.decimal256(76, 56)
"""Holds every float from 1/16 to 10**20 exactly."""


def exact_array(values: Sequence[Any]) -> Any:
    """Return an array with these values. Raises :data:`CONVERSION_ERRORS` if there is none."""
    if {float, Decimal} <= kinds_of(values):
        values = _floats_as_decimals(values)
    array = pa.array(values)
    if _are_safe(values):
        return array
    if _has_nanoseconds(values):
        array = pa.array(values, _in_nanoseconds(array.type))
    _check(values, array)
    return array


def array_of_type(values: Sequence[Any], kind: Any) -> Any:
    """Return an array of this type. Raises :data:`CONVERSION_ERRORS` if a value would change."""
    array = pa.array(values, kind)
    _check(values, array)
    return array


def exact_cast(column: Any, kind: Any) -> Any:
    """Cast a column to a type. Raises :data:`CONVERSION_ERRORS` if a value would change."""
    if column.null_count == len(column) and column.type != kind:
        return pa.nulls(len(column), kind)
    if types.is_floating(column.type) and types.is_decimal(kind):  # a cast would round
        return pa.array(_floats_as_decimals(column.to_pylist()), kind)
    try:
        cast = column.cast(kind)
    except CONVERSION_ERRORS:  # ints become Decimals only if the type has room for any int
        return array_of_type(column.to_pylist(), kind)
    is_checked_by_pyarrow = (
        kind == column.type
        or types.is_null(column.type)
        or types.is_integer(column.type)
        or (types.is_decimal(column.type) and types.is_decimal(kind))
    )
    if not is_checked_by_pyarrow:
        _check(column.to_pylist(), cast)
    return cast


def prefer_decimals(schemas: Sequence[Any]) -> list[Any]:
    """Return the schemas with Decimals for floats in the columns where another one has Decimals."""
    names = {field.name for schema in schemas for field in schema if types.is_decimal(field.type)}
    return [
        pa.schema(
            field.with_type(_FLOATS_AS_DECIMALS)
            if field.name in names and types.is_floating(field.type)
            else field
            for field in schema
        )
        for schema in schemas
    ]


def _floats_as_decimals(values: Sequence[Any]) -> list[Any]:
    return [Decimal.from_float(value) if type(value) is float else value for value in values]


def _are_safe(values: Sequence[Any]) -> bool:
    kinds = kinds_of(values) - {type(None)}
    if any(kinds <= safe for safe in _SAFE_TOGETHER):
        return True
    present = [value for value in values if value is not None]
    if kinds <= {list, tuple, set}:
        return _are_safe([*chain.from_iterable(present)])
    if kinds == {dict}:
        keys = set(chain.from_iterable(present))
        return all(
            type(key) is str and _are_safe([row.get(key) for row in present]) for key in keys
        )
    if kinds == {datetime}:
        return len({value.utcoffset() is None for value in present}) == 1
    if kinds == {time}:
        return all(value.tzinfo is None for value in present)
    if len(kinds) == 1 and kinds.pop().__module__ == "numpy":
        dtypes = {value.dtype for value in present}
        return len(dtypes) == 1 and dtypes.pop().kind in "biufmM"
    return False


def _has_nanoseconds(value: Any) -> bool:
    if isinstance(value, datetime | timedelta):  # the subclasses of pandas
        return bool(getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0))
    if isinstance(value, dict):
        return any(map(_has_nanoseconds, value.values()))
    return isinstance(value, list | tuple | set) and any(map(_has_nanoseconds, value))


def _in_nanoseconds(kind: Any) -> Any:
    if types.is_timestamp(kind):
        return pa.timestamp("ns", kind.tz)
    if types.is_duration(kind):
        return pa.duration("ns")
    if types.is_list(kind):
        return pa.list_(_in_nanoseconds(kind.value_type))
    if types.is_struct(kind):
        return pa.struct([field.with_type(_in_nanoseconds(field.type)) for field in kind])
    return kind


def _check(values: Sequence[Any], array: Any) -> None:
    for value, stored in zip(values, array.to_pylist(), strict=True):
        if not _is_same(value, stored):
            raise ValueError(f"{shown(value)} would become {shown(stored)}")


def _is_same(value: Any, stored: Any) -> bool:
    if isinstance(value, pa.Scalar):
        value = value.as_py()
    if isinstance(stored, dict) and isinstance(value, tuple):  # an entry of a map
        stored = [*stored.values()]
    if isinstance(stored, list | tuple):
        return len(value) == len(stored) and all(map(_is_same, value, stored))
    if isinstance(stored, dict):
        return all(
            (key in stored or key == PLACEHOLDER) and _is_same(item, stored.get(key))
            for key, item in value.items()
        )
    if type(value).__module__ == "numpy" and value.dtype.kind in "biuf":
        value = value.item()  # NumPy would compare with fewer digits
    if value is None or value != value:  # NaN or NaT
        return stored is None or stored != stored
    if any(isinstance(value, kind) != isinstance(stored, kind) for kind in (bool, str)):
        return False
    if isinstance(value, Decimal) and not isinstance(stored, Decimal):
        return False
    if isinstance(value, datetime) and isinstance(stored, datetime):
        return _is_same_instant(value, stored)
    return bool(value == stored)


def _is_same_instant(first: datetime, other: datetime) -> bool:
    """Unlike ``==``, this also works in the hour that repeats when summer time ends."""
    offset = first.utcoffset()
    other_offset = other.utcoffset()
    if offset is None or other_offset is None:
        return first == other
    return first.replace(tzinfo=None) - other.replace(tzinfo=None) == offset - other_offset
