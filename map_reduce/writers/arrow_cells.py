"""Replaces values that pyarrow refuses with ones that mean the same."""

from __future__ import annotations

import enum
from decimal import Decimal
from typing import Any

from map_reduce.util.library_values import tensor_to_array
from map_reduce.writers.columns import fields_of
from map_reduce.writers.values import frame_rows

_INT64 = range(-(1 << 63), 1 << 63)

_ARRAYS = ("ndarray", "matrix", "recarray")


def to_arrow_cell(value: Any, tuples_as_structs: bool) -> Any:
    """Return a value with None for what pandas marks as missing, Decimals for ints of more than 64
    bits, dicts for dataclasses, named tuples and records, and lists for arrays and data frames.

    Args:
        tuples_as_structs: make dicts of other tuples too, whose elements can then differ in type.
    """
    if isinstance(value, enum.Enum):
        return to_arrow_cell(value.value, tuples_as_structs)
    if type(value) is int:
        return value if value in _INT64 else Decimal(value)
    if type(value).__name__ in ("NAType", "NaTType"):
        return None
    value = tensor_to_array(value)
    if type(value).__name__ in _ARRAYS and type(value).__module__.startswith("numpy"):
        array = value.__array__()  # the rows of a matrix would be matrices
        if not array.ndim:
            return to_arrow_cell(array[()], tuples_as_structs)
        if array.ndim > 1 or array.dtype == object or array.dtype.names:
            return [to_arrow_cell(part, tuples_as_structs) for part in array]
    if type(value).__name__ in ("MaskedArray", "Series") and hasattr(value, "dtype"):
        listed = value.tolist() if hasattr(value, "tolist") else value.to_list()
        return to_arrow_cell(listed, tuples_as_structs)
    if (rows := frame_rows(value)) is not None:
        return to_arrow_cell(rows, tuples_as_structs)
    fields = fields_of(value)
    if type(value).__name__ in ("void", "record") and type(value).__module__ == "numpy":
        fields = {name: value[name] for name in value.dtype.names or ()} or None
    if fields is None and tuples_as_structs and isinstance(value, tuple):
        fields = {f"field_{at}": item for at, item in enumerate(value)}
    if fields is not None:
        return {name: to_arrow_cell(item, tuples_as_structs) for name, item in fields.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [to_arrow_cell(item, tuples_as_structs) for item in value]
    return value
