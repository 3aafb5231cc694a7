"""Turns a job that counts its values into a job that sums ones."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class CountingMap:
    """Wraps a map function to replace each value with 1, so that a sum counts the values."""

    def __init__(self, map: Callable[[Any, Any], Any]) -> None:
        self.map = map

    def __call__(self, key: Any, value: Any) -> Any:
        return replace_values_with_one(self.map(key, value))


def replace_values_with_one(pairs: Any) -> Any:
    """Return the pairs with 1 in place of each value."""
    try:
        return map(_replace_value_with_one, pairs)
    except TypeError:
        # The result is not iterable. The caller reports that error.
        return pairs


def _replace_value_with_one(pair: Any) -> Any:
    is_pair = isinstance(pair, tuple | list) and len(pair) == 2
    return (pair[0], 1) if is_pair else pair
