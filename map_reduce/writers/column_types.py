"""Chooses the type of a table's column, so that it depends as little as possible on the rows.

A known type (``util/schema.py``) counts if the values fit it exactly. Otherwise the values decide.
In a file, their Decimals then get room for those of other runs, because other programs read a
folder with the types of its first file. See ``docs/decisions/0036-values-of-tables-are-exact.md``.

This module is imported only if results become a table.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

import pyarrow as pa
from pyarrow import types

from map_reduce.util.schema import Column
from map_reduce.writers.arrow_arrays import CONVERSION_ERRORS, array_of_type, exact_cast
from map_reduce.writers.columns import TableUse
from map_reduce.writers.empty_dicts import without_placeholders

DECIMAL_DIGITS = 38
"""The most that DuckDB, Polars and Spark read as exact numbers."""

DECIMAL_PLACES = (9, 18, 28)
"""With 9 places, DuckDB can still multiply two columns. 28 are those of a quotient in Python."""

EMPTY_DECIMALS = pa.decimal128(18, DECIMAL_PLACES[0])
"""For a frame's column without values. pyarrow cannot add or multiply columns of 38 digits."""

_OF_CLASSES = {
    "int": pa.int64(),
    "float": pa.float64(),
    "Decimal": pa.decimal128(DECIMAL_DIGITS, DECIMAL_PLACES[0]),
    "bool": pa.bool_(),
    "date": pa.date32(),
    "datetime": pa.timestamp("us"),
    "time": pa.time64("us"),
    "timedelta": pa.duration("us"),
    "str": pa.string(),
    "bytes": pa.binary(),
}

_WITHOUT_VIEWS = {"string_view": pa.string(), "binary_view": pa.binary()}

_FAMILIES = (
    types.is_integer,
    types.is_floating,
    types.is_decimal,
    types.is_date,
    types.is_time,
    types.is_duration,
    lambda kind: types.is_timestamp(kind) and kind.tz is None,
    lambda kind: types.is_timestamp(kind) and kind.tz is not None,
    lambda kind: types.is_string(kind) or types.is_large_string(kind),
    lambda kind: (
        types.is_binary(kind) or types.is_large_binary(kind) or types.is_fixed_size_binary(kind)
    ),
)


def with_known_type(array: Any, cells: Sequence[Any], known: Column | None, use: TableUse) -> Any:
    """Return a column in its final type.

    Args:
        array: has the ``cells``, in the type that they need.
    """
    stored, of_class = (None, None) if known is None else _find_types(known)
    if use == "frame" and of_class is not None:  # calculations can overflow a narrower type
        stored = None
    if types.is_null(array.type):
        kind = of_class if stored is None else stored
        if kind is None:
            return array
        kind = type_for_no_values(kind) if use == "frame" else kind
        return pa.nulls(len(array), _for_gaps(kind, len(array)))
    if stored is not None and use == "file":
        with suppress(*CONVERSION_ERRORS):
            return _convert(array, cells, _for_gaps(stored, array.null_count))
    wider = ("float", "Decimal") if use == "file" else ("float",)
    if types.is_integer(array.type) and known and known.type in wider:
        with suppress(*CONVERSION_ERRORS):
            array = array.cast(of_class)
    return with_room(array) if use == "file" else array


def with_saved_type(array: Any, kind: Any) -> Any:
    """Return a frame's column in the type of the file that it was read from, if its values fit."""
    if types.is_large_list(array.type) and types.is_list(kind):  # Polars has no other lists
        kind = pa.large_list(kind.value_type)
    with suppress(*CONVERSION_ERRORS):
        # These fail the round trip below: pyarrow wants room for any int in a Decimal.
        if types.is_decimal(array.type) and types.is_uint64(kind):
            return array.cast(kind)
        if types.is_integer(array.type) and types.is_decimal(kind):
            return exact_cast(array, kind)
        cast = array.cast(_for_gaps(_as_written(kind), array.null_count))
        if cast.cast(array.type).equals(array) or _are_equal_floats(cast, array):
            return cast
    return array


def _are_equal_floats(one: Any, other: Any) -> bool:
    """Unlike ``equals``, this takes NaN for equal to itself."""
    from pyarrow import compute

    if not types.is_floating(other.type):
        return False
    same = compute.or_(compute.equal(one.cast(other.type), other), compute.is_nan(other))
    return bool(compute.all(same).as_py())


def type_for_no_values(kind: Any) -> Any:
    """Return the type in which a column without values leaves room for calculations."""
    if types.is_integer(kind):
        return pa.int64()
    if types.is_floating(kind):
        return pa.float64()
    is_too_long = types.is_decimal(kind) and kind.precision > EMPTY_DECIMALS.precision
    return EMPTY_DECIMALS if is_too_long else kind


def with_room(array: Any) -> Any:
    """Return a column whose type its values have decided, in the type that it gets in a file."""
    kind = roomy_type(array.type)
    return array if kind == array.type else array.cast(kind)


def roomy_type(kind: Any) -> Any:
    """Return the type with more digits for its Decimals."""
    if not types.is_decimal(kind):
        return _replace_parts(kind, roomy_type)
    whole_digits = kind.precision - kind.scale
    for places in (*DECIMAL_PLACES, max(kind.scale, 0)):
        if kind.scale <= places <= DECIMAL_DIGITS - max(whole_digits, 0):
            return pa.decimal128(DECIMAL_DIGITS, places)
    return kind


def can_become(own: Any, kind: Any) -> bool:
    """Whether values of the first type keep their meaning in the other one, if they fit it."""
    if own == kind or types.is_null(own):
        return True
    if is_list(own):
        return types.is_map(kind) or (is_list(kind) and can_become(own.value_type, kind.value_type))
    if types.is_struct(own) and types.is_struct(kind):
        fields = {field.name: field.type for field in kind}
        return all(one.name in fields and can_become(one.type, fields[one.name]) for one in own)
    if types.is_integer(own) and (types.is_floating(kind) or types.is_decimal(kind)):
        return True
    if types.is_decimal(own) and types.is_uint64(kind):  # ints beyond int64
        return not own.scale
    return any(is_member(own) and is_member(kind) for is_member in _FAMILIES)


def _convert(array: Any, cells: Sequence[Any], kind: Any) -> Any:
    """Return the same values in this type. Raises ``CONVERSION_ERRORS`` if they do not fit."""
    if array.type == kind:
        return array
    if not can_become(array.type, kind):
        raise TypeError(f"{array.type} is not {kind}")
    if types.is_decimal(array.type) and types.is_uint64(kind):  # Decimals stand for large ints
        return array.cast(kind)
    if not types.is_map(kind):
        with suppress(*CONVERSION_ERRORS):  # pyarrow lacks some casts, and NaN equals nothing
            if (cast := array.cast(kind)).cast(array.type).equals(array):
                return cast
    return array_of_type(cells, kind)


@lru_cache(maxsize=4096)
def _find_types(known: Column) -> tuple[Any, Any]:
    """Return the type of a column's source, and that for the class of its values; each or None."""
    if known.is_unseen:  # as text, it would make other programs read the numbers of other files so
        return None, None
    field = known.arrow_field()
    stored = None if field is None else _as_written(field.type)
    if getattr(stored, "extension_name", "arrow.uuid") != "arrow.uuid":
        return None, None  # only values show what other extensions become
    if known.has_zone:
        return stored, pa.timestamp("us", getattr(stored, "tz", "UTC"))
    return stored, _OF_CLASSES.get(known.type)


def _as_written(kind: Any) -> Any:
    """Return a type without dictionaries, since rows do not have their order, and without views."""
    if types.is_dictionary(kind):
        return _as_written(kind.value_type)
    kind = without_placeholders(_WITHOUT_VIEWS.get(str(kind), kind))
    return _replace_parts(kind, _as_written)


def _for_gaps(kind: Any, gaps: int) -> Any:
    """pyarrow cannot read a missing list of a fixed size from Parquet."""
    return pa.list_(kind.value_type) if gaps and types.is_fixed_size_list(kind) else kind


def is_list(kind: Any) -> bool:
    """Whether a type is a list of any form, but no map."""
    return bool(types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind))


def _replace_parts(kind: Any, change: Callable[[Any], Any]) -> Any:
    """Return a nested type with changed parts, all of which can be missing."""
    if types.is_map(kind):
        return pa.map_(change(kind.key_type), change(kind.item_type))
    if types.is_struct(kind):
        return pa.struct([(field.name, change(field.type)) for field in kind])
    if types.is_large_list(kind):
        return pa.large_list(change(kind.value_type))
    if is_list(kind):
        return pa.list_(change(kind.value_type), getattr(kind, "list_size", -1))
    return kind
