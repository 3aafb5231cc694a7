"""Chooses the Arrow type of a table column, so that it depends as little as possible on the rows.

A type from the schema (``util/schema.py``) is used if the values fit it exactly. Otherwise the type
is inferred from the values. In a file, an inferred decimal type is widened to fit the values of
other runs too, because other programs read a whole folder with the types of its first file. See
``docs/decisions/0036-values-of-tables-are-exact.md``.

This module is imported only when results are converted to a table.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

import pyarrow as pa
from pyarrow import types

from map_reduce.util.schema import Column
from map_reduce.writers.arrow_arrays import CONVERSION_ERRORS, array_of_type, exact_cast
from map_reduce.writers.arrow_types import is_list, map_child_types
from map_reduce.writers.columns import TableUse
from map_reduce.writers.empty_dicts import remove_placeholders

DECIMAL_DIGITS = 38
"""Maximum decimal precision that DuckDB, Polars and Spark read as exact numbers."""

DECIMAL_PLACES = (9, 18, 28)
"""The preferred scales for saved decimal columns.

With 9 places, DuckDB can still multiply two columns. A quotient in Python has 28 digits.
"""

EMPTY_DECIMALS = pa.decimal128(18, DECIMAL_PLACES[0])
"""The type of a data frame's decimal column that contains only nulls.

It has 18 digits, because pyarrow cannot add or multiply columns with 38.
"""

_TYPES_BY_CLASS_NAME = {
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


def cast_to_known_type(
    array: Any, cells: Sequence[Any], known: Column | None, use: TableUse
) -> Any:
    """Convert a column to its final type, using the schema's type if the values fit.

    Args:
        array: the ``cells`` as an Arrow array, with the type inferred from their values.
    """
    stored, of_class = (None, None) if known is None else _find_types(known)
    # For a data frame, derive the type from the values' Python class. The source's type can be
    # narrower, so arithmetic could overflow it.
    if use == "frame" and of_class is not None:
        stored = None
    if types.is_null(array.type):
        kind = of_class if stored is None else stored
        if kind is None:
            return array
        kind = type_for_null_column(kind) if use == "frame" else kind
        return pa.nulls(len(array), _allow_null_lists(kind, len(array)))
    if stored is not None and use == "file":
        with suppress(*CONVERSION_ERRORS):
            return _convert(array, cells, _allow_null_lists(stored, array.null_count))
    wider = ("float", "Decimal") if use == "file" else ("float",)
    if types.is_integer(array.type) and known and known.type in wider:
        with suppress(*CONVERSION_ERRORS):
            array = array.cast(of_class)
    return widen_decimals(array) if use == "file" else array


def cast_to_saved_type(array: Any, kind: Any) -> Any:
    """Cast a data frame's column back to its type in the source file, if its values fit."""
    # Polars supports only large lists.
    if types.is_large_list(array.type) and types.is_list(kind):
        kind = pa.large_list(kind.value_type)
    with suppress(*CONVERSION_ERRORS):
        # These two cases would fail the round trip below, because pyarrow casts ints to a decimal
        # type only if it can hold every possible int.
        if types.is_decimal(array.type) and types.is_uint64(kind):
            return array.cast(kind)
        if types.is_integer(array.type) and types.is_decimal(kind):
            return exact_cast(array, kind)
        cast = array.cast(_allow_null_lists(_plain_storage_type(kind), array.null_count))
        if cast.cast(array.type).equals(array) or _are_equal_floats(cast, array):
            return cast
    return array


def _are_equal_floats(one: Any, other: Any) -> bool:
    """Return whether two float arrays are equal. Unlike in ``equals``, NaN equals itself."""
    from pyarrow import compute

    if not types.is_floating(other.type):
        return False
    same = compute.or_(compute.equal(one.cast(other.type), other), compute.is_nan(other))
    return bool(compute.all(same).as_py())


def type_for_null_column(kind: Any) -> Any:
    """Return the type for an all-null column, adjusted so that arithmetic on it cannot overflow."""
    if types.is_integer(kind):
        return pa.int64()
    if types.is_floating(kind):
        return pa.float64()
    is_too_long = types.is_decimal(kind) and kind.precision > EMPTY_DECIMALS.precision
    return EMPTY_DECIMALS if is_too_long else kind


def replace_views_in_structs(array: Any) -> Any:
    """Cast the view types inside a column's structs, which pyarrow cannot write to Parquet."""
    name = str(array.type)
    if "struct<" in name and any(view in name for view in _WITHOUT_VIEWS):
        return array.cast(_plain_storage_type(array.type))
    return array


def widen_decimals(array: Any) -> Any:
    """Widen the decimals in a column with an inferred type, for saving to a file."""
    kind = widen_decimal_type(array.type)
    if kind == array.type:
        return array
    widened = array.cast(kind)
    try:
        widened.validate()
    except pa.ArrowInvalid:
        # pyarrow can return a corrupt array if a list contains a field of the null type.
        return array_of_type(array.to_pylist(), kind)
    return widened


def widen_decimal_type(kind: Any) -> Any:
    """Return a type in which all decimals, including nested ones, are widened to 38 digits."""
    if not types.is_decimal(kind):
        return map_child_types(kind, widen_decimal_type)
    whole_digits = kind.precision - kind.scale
    for places in (*DECIMAL_PLACES, max(kind.scale, 0)):
        if kind.scale <= places <= DECIMAL_DIGITS - max(whole_digits, 0):
            return pa.decimal128(DECIMAL_DIGITS, places)
    return kind


def to_utc_type(kind: Any) -> Any:
    """Return a type in which all time zones, including nested ones, are replaced by UTC."""
    if types.is_timestamp(kind) and kind.tz:
        return pa.timestamp(kind.unit, "UTC")
    return map_child_types(kind, to_utc_type)


def is_convertible(own: Any, kind: Any) -> bool:
    """Return whether converting from Arrow type ``own`` to ``kind`` preserves a value's meaning.

    This does not check whether the values are within the range of ``kind``.
    """
    if own == kind or types.is_null(own):
        return True
    if is_list(own):
        return types.is_map(kind) or (
            is_list(kind) and is_convertible(own.value_type, kind.value_type)
        )
    if types.is_struct(own) and types.is_struct(kind):
        fields = {field.name: field.type for field in kind}
        return all(one.name in fields and is_convertible(one.type, fields[one.name]) for one in own)
    if types.is_integer(own) and (types.is_floating(kind) or types.is_decimal(kind)):
        return True
    # Ints beyond the range of int64 are represented as decimals.
    if types.is_decimal(own) and types.is_uint64(kind):
        return not own.scale
    return any(is_member(own) and is_member(kind) for is_member in _FAMILIES)


def _convert(array: Any, cells: Sequence[Any], kind: Any) -> Any:
    """Convert an array losslessly to the type ``kind``, or raise ``CONVERSION_ERRORS``."""
    if array.type == kind:
        return array
    if not is_convertible(array.type, kind):
        raise TypeError(f"{array.type} is not {kind}")
    # These decimals represent ints beyond the range of int64.
    if types.is_decimal(array.type) and types.is_uint64(kind):
        return array.cast(kind)
    if not types.is_map(kind):
        # The round trip can fail for valid data, because pyarrow does not implement every cast and
        # NaN is not equal to itself.
        with suppress(*CONVERSION_ERRORS):
            if (cast := array.cast(kind)).cast(array.type).equals(array):
                return cast
    return array_of_type(cells, kind)


@lru_cache(maxsize=4096)
def _find_types(known: Column) -> tuple[Any, Any]:
    """Return two candidate Arrow types for a column, either of which can be None.

    The first is the type in the source file. The second is derived from the values' Python class.
    """
    # For such a column, the type str is only a guess. If it were saved, other programs would also
    # read this column's numbers in other files as strings.
    if known.is_unseen:
        return None, None
    field = known.arrow_field()
    stored = None if field is None else _plain_storage_type(field.type)
    if getattr(stored, "extension_name", "arrow.uuid") != "arrow.uuid":
        # For any other extension type, the result type can only be inferred from the values.
        return None, None
    if known.has_zone:
        return stored, pa.timestamp("us", getattr(stored, "tz", "UTC"))
    return stored, _TYPES_BY_CLASS_NAME.get(known.type)


def _plain_storage_type(kind: Any) -> Any:
    """Return a type without dictionary encodings and view types.

    Dictionaries are removed because rows do not preserve the order of a dictionary's entries.
    """
    if types.is_dictionary(kind):
        return _plain_storage_type(kind.value_type)
    kind = remove_placeholders(_WITHOUT_VIEWS.get(str(kind), kind))
    return map_child_types(kind, _plain_storage_type)


def _allow_null_lists(kind: Any, gaps: int) -> Any:
    """Turn a fixed-size list type into a variable-size one if the column has nulls.

    pyarrow cannot read a null fixed-size list from Parquet.
    """
    return pa.list_(kind.value_type) if gaps and types.is_fixed_size_list(kind) else kind
