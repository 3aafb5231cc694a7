"""Turns the order of ``ordering.py`` around for single parts of a key, so that one sort is enough.

Such a part becomes two: a mark, and the value's mirror image. The image of a number, text or time
is again one, so keys are compared as fast as others, and values of mixed types still have no order.
"""

from __future__ import annotations

from typing import Any

from map_reduce.util.mirror_images import NA, NAN, NONE, VALUE, WrappedImage, mirror, original
from map_reduce.util.ordering import is_missing, is_nan, less


class Mirrored(WrappedImage):
    """Compares the other way round than its value."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return type(other) is Mirrored and bool(self.value == other.value)

    def __lt__(self, other: Any) -> bool:
        return less(original(other), self.value)

    def __gt__(self, other: Any) -> bool:
        return less(self.value, original(other))


def descending(value: Any) -> tuple[str, Any]:
    """Return the two parts that replace a value in a key."""
    kind = type(value)
    if kind is int or (kind is float and value == value):
        return VALUE, -value
    if kind is not str:
        if is_missing(value):
            return NONE if value is None else NA, None
        if is_nan(value):
            return NAN, None
    return VALUE, mirror(value, Mirrored)
