"""Reverses individual parts of a sort key, so that mixed directions need only one sort.

Each descending part is replaced by two: a marker, and the value's *mirror image*, a value that
sorts in the reverse of the order in ``ordering.py``. The image of a number, string or time is again
a number, string or time. Such keys therefore compare as fast as any others, and values of mixed
types remain incomparable.
"""

from __future__ import annotations

from typing import Any

from map_reduce.util.mirror_images import NA, NAN, NONE, VALUE, WrappedImage, mirror, original
from map_reduce.util.ordering import is_missing, is_nan, less


class Mirrored(WrappedImage):
    """A wrapper that reverses the sort order of its value."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        return type(other) is Mirrored and bool(self.value == other.value)

    def __lt__(self, other: Any) -> bool:
        return less(original(other), self.value)

    def __gt__(self, other: Any) -> bool:
        return less(self.value, original(other))


def descending(value: Any) -> tuple[str, Any]:
    """Return a (marker, value) sort key that puts values in descending order."""
    kind = type(value)
    if kind is int or (kind is float and value == value):
        return VALUE, -value
    if kind is not str:
        if is_missing(value):
            marker = NONE if value is None else NA
            return marker, None
        if is_nan(value):
            return NAN, None
    return VALUE, mirror(value, Mirrored)
