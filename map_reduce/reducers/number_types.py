"""Recognises numpy's numbers, without importing numpy, and the types that are no numbers."""

from __future__ import annotations

from functools import lru_cache
from numbers import Integral
from typing import Any

NOT_ADDABLE = (str, bytes, bytearray, tuple, list, dict, set, frozenset)


@lru_cache(maxsize=1024)
def is_numpy_integer(kind: Any) -> bool:
    """Whether this is one of numpy's types of whole numbers. Added directly, True and True would be
    True, and 200 and 100 of 8 bits would be 44."""
    if kind.__module__ != "numpy":
        return False
    is_bool = kind.__name__ in ("bool", "bool_")
    return is_bool or (issubclass(kind, Integral) and kind.__name__ != "timedelta64")


def is_narrow_float(value: Any) -> bool:
    """Whether this is one of numpy's floats of 16 or 32 bits."""
    return type(value).__module__ == "numpy" and type(value).__name__ in ("float16", "float32")


def python_number(value: Any) -> Any:
    """Return the equal int or float for one of numpy's numbers, and any other value as it is."""
    if isinstance(value, float) or is_narrow_float(value):
        return float(value)
    kind: Any = type(value)
    return int(value) if is_numpy_integer(kind) else value
