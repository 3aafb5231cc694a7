"""Converts values to and from *mirror images*, which sort in reverse (see ``descending.py``)."""

from __future__ import annotations

from datetime import date, datetime, timezone
from decimal import Decimal
from numbers import Integral, Real
from typing import Any

_MARKS = NAN, VALUE, NA, NONE = tuple(f"\0down {number}" for number in range(4))

_MIRRORED_BYTES = bytes((254 - byte) % 256 for byte in range(256))
"""A translation table that reverses the sort order of UTF-8 bytes.

UTF-8 preserves the order of strings and never contains the byte 255. No valid byte translates to
255 either, so that byte can terminate a mirrored string.
"""

_DAYS = date.min.toordinal() + date.max.toordinal()


class WrappedImage:
    """A wrapper for a descending sort key whose type has no order-reversing transformation."""

    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value


def mirror(value: Any, wrap: type[WrappedImage] = WrappedImage) -> Any:
    """Return a value that sorts in reverse order, using ``wrap(value)`` for unsupported types."""
    if type(value).__lt__ is str.__lt__ or (isinstance(value, str) and _is_numpy(value)):
        mirrored = value.encode("utf-8", "surrogatepass").translate(_MIRRORED_BYTES)
        return mirrored.decode("latin-1") + "\xff"
    if type(value) is date:
        return date.fromordinal(_DAYS - value.toordinal())
    if isinstance(value, Decimal):
        # Unary minus would round the value to the context's precision.
        return value.copy_negate()
    if isinstance(value, Real) and type(value).__name__ != "timedelta64":
        # Convert to int first, because negating a NumPy integer can overflow.
        return -int(value) if isinstance(value, Integral) else -value
    if isinstance(value, datetime) and not getattr(value, "nanosecond", 0):
        offset = value.utcoffset()
        image = datetime.min + (datetime.max - datetime.combine(value.date(), value.time()))
        return image if offset is None else image.replace(tzinfo=timezone(-offset))
    return wrap(value)


def _is_numpy(value: Any) -> bool:
    return type(value).__module__ == "numpy"


def original(image: Any) -> Any:
    """Return the original value of a mirror image. This is the inverse of :func:`mirror`."""
    if type(image) is str:
        encoded = image[:-1].encode("latin-1").translate(_MIRRORED_BYTES)
        return encoded.decode("utf-8", "surrogatepass")
    return image.value if isinstance(image, WrappedImage) else mirror(image)


def unmirror_key(key: Any) -> Any:
    """Return a sort key with the original values of its descending parts, for use in messages."""
    if type(key) is not tuple:
        return key.value if isinstance(key, WrappedImage) else key
    parts = iter(key)
    given = []
    for part in parts:
        if type(part) is str and part in _MARKS:
            image = next(parts)
            if part == VALUE:
                part = original(image)
            elif part == NAN:
                part = float("nan")
            else:
                part = None
        given.append(part)
    return key if len(given) == len(key) else tuple(given)
