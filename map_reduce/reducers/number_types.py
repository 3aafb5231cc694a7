"""Recognises NumPy's numeric types without importing NumPy, and lists non-numeric types."""

from __future__ import annotations

import sys
from functools import lru_cache
from numbers import Integral
from typing import Any

from map_reduce.util.native import kinds_of
from map_reduce.util.ordering import is_masked, is_masked_array

NOT_ADDABLE = (str, bytes, bytearray, tuple, list, dict, set, frozenset)


@lru_cache(maxsize=1024)
def is_numpy_integer(kind: Any) -> bool:
    """Return whether a type is a NumPy integer or bool type.

    Such values must be converted before they are added. In NumPy, True + True is True, and 200 +
    100 is 44 in 8 bits.
    """
    if kind.__module__ != "numpy":
        return False
    is_bool = kind.__name__ in ("bool", "bool_")
    return is_bool or (issubclass(kind, Integral) and kind.__name__ != "timedelta64")


STACKED_VECTORS_MIN = 16
"""Minimum number of vectors that are worth pickling as one matrix."""

STACKED_VECTOR_BYTES_MAX = 1 << 10
"""Maximum size of a stacked vector. Larger ones gain too little to justify a copy."""


def is_narrow_float(value: Any) -> bool:
    """Return whether a value is a NumPy float16 or float32."""
    return type(value).__module__ == "numpy" and type(value).__name__ in ("float16", "float32")


def python_number(value: Any) -> Any:
    """Convert a NumPy number to the equal Python int or float. Return other values unchanged."""
    if isinstance(value, float) or is_narrow_float(value):
        return float(value)
    kind: Any = type(value)
    return int(value) if is_numpy_integer(kind) else value


def without_masked(values: list[Any], kinds: set[type]) -> list[Any]:
    """Return the values, whose types are ``kinds``, without NumPy's masked elements.

    Every comparison with such an element is false, so it has no place in a sorted order. A
    disk-backed list stays on disk.
    """
    if not any(map(is_masked_array, kinds)):
        return values
    if type(values) is list:
        return [value for value in values if not is_masked(value)]
    on_disk: Any = values
    kept: list[Any] = on_disk.convert(lambda batch: without_masked(batch, kinds))
    return kept


def are_arrays(kinds: set[type]) -> bool:
    """Return whether NumPy's array is the only one of the types, without importing NumPy."""
    return kinds == {getattr(sys.modules.get("numpy"), "ndarray", None)}


def can_stack(values: tuple[Any, ...]) -> bool:
    """Return whether the values are many small NumPy vectors of one numeric type and length."""
    if len(values) < STACKED_VECTORS_MIN or not are_arrays(kinds_of(values)):
        return False
    first = values[0]
    if first.ndim != 1 or first.nbytes > STACKED_VECTOR_BYTES_MAX or first.dtype.kind not in "iuf":
        return False
    layouts = {(value.dtype, value.shape) for value in values}
    # Pickle writes a repeated object only once, but a matrix would repeat its data.
    return len(layouts) == 1 and len({*map(id, values)}) == len(values)


class StackedVectors(tuple[Any, ...]):
    """Vectors that are pickled as one matrix, and unpickled as a plain tuple of its rows."""

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (sys.modules["numpy"].array(self, self[0].dtype),)
