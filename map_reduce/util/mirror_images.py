"""Converts values to the mirror images that ``descending.py`` sorts, and back."""

from __future__ import annotations

from datetime import date, datetime, timezone
from decimal import Decimal
from numbers import Integral, Real
from typing import Any

_MARKS = NAN, VALUE, NA, NONE = tuple(f"\0down {number}" for number in range(4))

_MIRRORED_BYTES = bytes((254 - byte) % 256 for byte in range(256))
"""UTF-8 has the order of texts, and no byte 255. So that is free to end a mirrored text."""

_DAYS = date.min.toordinal() + date.max.toordinal()


class WrappedImage:
    """The image of a value that has none of its own type."""

    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value


def mirror(value: Any, wrap: type[WrappedImage] = WrappedImage) -> Any:
    """Return the mirror image of a value; ``wrap(value)`` if it has none of its own type."""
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
    return wrap(value)


def _is_numpy(value: Any) -> bool:
    return type(value).__module__ == "numpy"


def original(image: Any) -> Any:
    """Return the value that has this mirror image."""
    if type(image) is str:
        encoded = image[:-1].encode("latin-1").translate(_MIRRORED_BYTES)
        return encoded.decode("utf-8", "surrogatepass")
    return image.value if isinstance(image, WrappedImage) else mirror(image)


def as_given(key: Any) -> Any:
    """Return a key with the original values of its descending parts, to show it to people."""
    if type(key) is not tuple:
        return key.value if isinstance(key, WrappedImage) else key
    parts = iter(key)
    given = []
    for part in parts:
        if type(part) is str and part in _MARKS:
            image = next(parts)
            part = original(image) if part == VALUE else float("nan") if part == NAN else None
        given.append(part)
    return key if len(given) == len(key) else tuple(given)
