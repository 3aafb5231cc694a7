"""Turns the order of ``ordering.py`` around for single parts of a key, so that one sort is enough.

Such a part becomes two: a mark, and the value's mirror image. The image of a number, text or time
is again one, so keys are compared as fast as others, and values of mixed types still have no order.
"""

from __future__ import annotations

from datetime import date, datetime, timezone
from decimal import Decimal
from numbers import Integral, Real
from typing import Any

from map_reduce.util.ordering import is_missing, is_nan, less

_MARKS = _NAN, _VALUE, _NA, _NONE = tuple(f"\0down {number}" for number in range(4))

_MIRRORED_BYTES = bytes((254 - byte) % 256 for byte in range(256))
"""UTF-8 has the order of texts, and no byte 255. So that is free to end a mirrored text."""

_DAYS = date.min.toordinal() + date.max.toordinal()


class Mirrored:
    """The image of a value that has none of its own type."""

    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value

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
        return _VALUE, -value
    if kind is not str:
        if is_missing(value):
            return _NONE if value is None else _NA, None
        if is_nan(value):
            return _NAN, None
    return _VALUE, _mirror(value)


def _mirror(value: Any) -> Any:
    if type(value).__lt__ is str.__lt__ or (isinstance(value, str) and _is_numpy(value)):
        mirrored = value.encode("utf-8", "surrogatepass").translate(_MIRRORED_BYTES)
        return mirrored.decode("latin-1") + "\xff"
    if type(value) is date:
        return date.fromordinal(_DAYS - value.toordinal())
    if isinstance(value, Decimal):
        return value.copy_negate()  # a minus would round
    if isinstance(value, Real) and type(value).__name__ != "timedelta64":
        return -int(value) if isinstance(value, Integral) else -value  # numpy's integers overflow
    if isinstance(value, datetime) and not getattr(value, "nanosecond", 0):
        offset = value.utcoffset()
        image = datetime.min + (datetime.max - datetime.combine(value.date(), value.time()))
        return image if offset is None else image.replace(tzinfo=timezone(-offset))
    return Mirrored(value)


def _is_numpy(value: Any) -> bool:
    return type(value).__module__ == "numpy"


def original(image: Any) -> Any:
    """Return the value that has this mirror image."""
    if type(image) is str:
        encoded = image[:-1].encode("latin-1").translate(_MIRRORED_BYTES)
        return encoded.decode("utf-8", "surrogatepass")
    return image.value if type(image) is Mirrored else _mirror(image)


def as_given(key: Any) -> Any:
    """Return a key with the original values of its descending parts, to show it to people."""
    if type(key) is not tuple:
        return key.value if type(key) is Mirrored else key
    parts, given = iter(key), []
    for part in parts:
        if type(part) is str and part in _MARKS:
            image = next(parts)
            part = original(image) if part == _VALUE else float("nan") if part == _NAN else None
        given.append(part)
    return key if len(given) == len(key) else tuple(given)
