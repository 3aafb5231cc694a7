"""Recognises NumPy's numeric types without importing NumPy, and lists non-numeric types."""

from __future__ import annotations

from functools import lru_cache
from numbers import Integral
from typing import Any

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


def is_narrow_float(value: Any) -> bool:
    """Return whether a value is a NumPy float16 or float32."""
    return type(value).__module__ == "numpy" and type(value).__name__ in ("float16", "float32")


def python_number(value: Any) -> Any:
    """Convert a NumPy number to the equal Python int or float. Return other values unchanged."""
    if isinstance(value, float) or is_narrow_float(value):
        return float(value)
    kind: Any = type(value)
    return int(value) if is_numpy_integer(kind) else value
