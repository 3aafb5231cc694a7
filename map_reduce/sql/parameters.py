"""Converts the parameters of a query to values that its driver understands.

A value is converted only if a driver would reject or misread it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import timedelta
from typing import Any

import sqlalchemy as sa

from map_reduce.sql import driver_facts as facts
from map_reduce.sql.backends import get_backend
from map_reduce.sql.query_text import find_count_parameters, find_list_parameters
from map_reduce.sql.values import UnfitValue, to_plain
from map_reduce.util.library_values import is_arrow_scalar, is_null_marker


def convert_parameters(
    params: Mapping[str, Any], prepared: str, dialect: sa.Dialect
) -> dict[str, Any]:
    """Return the parameters for a driver, given the result of ``prepare_query``."""
    values = dict(params)
    for name in values.keys() & find_list_parameters(prepared):
        values[name] = _to_list(values[name])
    for name in values.keys() & find_count_parameters(prepared):
        # PyMySQL sends a NumPy integer as a string, which MySQL rejects here.
        if _is_numpy_scalar(values[name]):
            values[name] = values[name].item()
    return {name: _convert(value, dialect) for name, value in values.items()}


def _is_numpy_scalar(value: Any) -> bool:
    return type(value).__module__.startswith("numpy") and getattr(value, "ndim", None) == 0


def _to_list(values: Any) -> Any:
    """Convert a collection, such as a set or an array, to a list."""
    if isinstance(values, list | str | bytes | Mapping) or not isinstance(values, Collection):
        return values
    # Iterating over a Series itself would turn the float32 0.1 into 0.10000000149011612.
    if getattr(getattr(values, "dtype", None), "kind", "") == "f":
        values = getattr(values, "array", values)
    return [*map(tuple, values)] if getattr(values, "ndim", 1) == 2 else [*values]


def _convert(value: Any, dialect: sa.Dialect) -> Any:
    if type(value) in (list, tuple):
        return type(value)(_convert(element, dialect) for element in value)
    return get_backend(dialect.name).adapt_parameter(_from_library(value, dialect), dialect)


def _from_library(value: Any, dialect: sa.Dialect) -> Any:
    """Convert a scalar of NumPy, pandas or pyarrow to a Python value."""
    if is_null_marker(value):
        return None
    if _is_numpy_scalar(value):
        return _from_numpy(value, dialect)
    # Drivers already accept a Timestamp, and some keep its nanoseconds or its zone.
    if type(value).__module__.startswith("pandas") and isinstance(value, timedelta):
        return timedelta(value.days, value.seconds, value.microseconds)
    return value.as_py() if is_arrow_scalar(type(value)) else value


def _from_numpy(value: Any, dialect: sa.Dialect) -> Any:
    # This also turns an array without dimensions into a scalar.
    value = value[()] if type(value).__name__ == "ndarray" else value
    kind = value.dtype.kind
    # Only NaN and NaT differ from themselves.
    is_missing = value != value
    if is_missing and not (kind == "f" and get_backend(dialect.name).has_nan):
        return None
    if kind in facts.ACCEPTED_NUMPY_KINDS.get(dialect.driver, ""):
        return value
    if is_missing:
        return float(value)
    try:
        return to_plain(value)
    except UnfitValue:
        # Only a string can hold a time's nanoseconds.
        return str(value).replace("T", " ") if kind == "M" else value
