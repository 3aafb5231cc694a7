"""Converts the values of results to the few types that JSON and CSV have.

Types of NumPy and pandas are recognized by name and methods, so neither library is imported.
"""

from __future__ import annotations

import datetime
import decimal
import enum
import fractions
import json
import math
import os
import re
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from map_reduce.util.library_values import is_model, record_fields

UNKNOWN: Any = object()
"""Returned for values that cannot be converted."""


_DIGITS_MAX = 50
"""Decimal numbers with more digits are written with an exponent."""


_SURROGATES = re.compile("[\ud800-\udfff]")


_SHORT_FLOATS = ("float32", "float16")
"""Types of NumPy with fewer digits than Python's float."""


_CONVERTED_KEY = re.compile(r'"(?:-?\d[\d.e+-]*|true|false|null)":')
"""A key of a JSON object that may not have been a str."""


_JSON_SCALARS = frozenset((str, int, float, bool, type(None)))


def json_encoder(
    fallback: Callable[[Any], Any] | None = None, *, compact: bool = False
) -> Callable[[Any], str]:
    """Return a function that writes a value as JSON, on one line and valid for all readers.

    NaN and infinity become null, as in JavaScript and pandas, and keys of objects become text.
    Decimals are numbers with all their digits. Half a surrogate pair is written as an escape, which
    means the same text.

    Args:
        fallback: returns a replacement for a value that cannot be converted.
        compact: write no spaces after commas and colons.

    The returned function raises TypeError, ValueError or RecursionError if a value cannot be
    converted.
    """

    def plain(value: Any) -> Any:
        converted = _to_plain(value, fallback)
        if isinstance(converted, decimal.Decimal):
            raise ValueError("the json module cannot write all digits of a Decimal")
        return converted

    separators = (",", ":") if compact else (", ", ": ")
    encoder = json.JSONEncoder(
        ensure_ascii=False, allow_nan=False, default=plain, separators=separators
    )
    encode = encoder.encode
    decode = json.JSONDecoder(object_pairs_hook=_json_object).decode

    def to_json(value: Any) -> str:
        try:
            text = encode(value)
            if "{" in text and _CONVERTED_KEY.search(text):
                decode(text)  # raises if two keys have become the same text
        except (TypeError, ValueError):  # a key of a dict, NaN or infinity, or a Decimal
            converted = _to_plain(value, fallback)
            try:
                text = encode(converted)
            except ValueError:
                text = _encode_with_decimals(converted, encoder)
        if not text.isascii():
            return _SURROGATES.sub(lambda half: f"\\u{ord(half[0]):04x}", text)
        return text

    return to_json


def is_plain_json(value: Any) -> bool:
    """Whether a value has only JSON's own types and tuples, no subclasses, and only str as keys.

    All libraries for JSON agree on the meaning of such a value. Raises RecursionError if it
    contains itself.
    """
    kind = type(value)
    if kind is dict:
        for key, item in value.items():
            if type(key) is not str or not (type(item) in _JSON_SCALARS or is_plain_json(item)):
                return False
        return True
    if kind is list or kind is tuple:
        return _JSON_SCALARS.issuperset(map(type, value)) or all(map(is_plain_json, value))
    return kind in _JSON_SCALARS


def _encode_with_decimals(plain: Any, encoder: json.JSONEncoder) -> str:
    """Write a value of :func:`_to_plain`, which can contain Decimals."""
    encode, comma, colon = encoder.encode, encoder.item_separator, encoder.key_separator
    if isinstance(plain, dict):
        items = (
            f"{encode(name)}{colon}{_encode_with_decimals(item, encoder)}"
            for name, item in plain.items()
        )
        return f"{{{comma.join(items)}}}"
    if isinstance(plain, list):
        return f"[{comma.join(_encode_with_decimals(item, encoder) for item in plain)}]"
    return _digits(plain) if isinstance(plain, decimal.Decimal) else encode(plain)


def _digits(value: decimal.Decimal) -> str:
    return f"{value:f}" if abs(value.adjusted()) < _DIGITS_MAX else str(value)


def _to_plain(value: Any, fallback: Callable[[Any], Any] | None) -> Any:
    """Convert a value to dicts, lists, texts and numbers, which can be Decimals."""
    if isinstance(value, Mapping):
        return _json_object(
            [(_key_text(key), _to_plain(item, fallback)) for key, item in value.items()]
        )
    if isinstance(value, list | tuple):
        return [_to_plain(item, fallback) for item in value]
    plain = to_scalar(value, for_json=True)
    if isinstance(plain, float):
        return float(plain) if math.isfinite(plain) else None
    if plain is not UNKNOWN:
        return plain
    is_list = is_model(type(value)) and _to_list(value) is not None  # by a method of its own
    if not is_list and (fields := record_fields(value)) is not None:
        return _to_plain(fields, fallback)
    if (listed := _to_list(value)) is not None:
        return [_to_plain(item, fallback) for item in listed]
    if fallback is not None:
        return fallback(value)
    if (rows := frame_rows(value)) is not None:
        return _to_plain(rows, None)
    raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")


def _json_object(items: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return a dict. Raises ValueError if a key occurs twice: readers would lose a value."""
    members = dict(items)
    if len(members) < len(items):
        [(name, _)] = Counter(name for name, _ in items).most_common(1)
        raise ValueError(f"several keys of a dict would be written as {name!r}")
    return members


def _key_text(key: Any) -> str:
    """Return the text of an object's key."""
    if isinstance(key, str):
        return key
    plain = _to_plain(key, str)
    if isinstance(plain, decimal.Decimal):
        return _digits(plain)
    return str(key) if isinstance(plain, list | dict) else json.dumps(plain).strip('"')


def _to_list(value: Any) -> Iterable[Any] | None:
    """Return the items of sets, arrays and columns of data frames; None for other values."""
    if isinstance(value, set | frozenset):
        try:
            return sorted(value)
        except TypeError:
            return list(value)
    is_array = type(value).__name__ == "ndarray" and value.ndim
    if is_array and (value.dtype.name in _SHORT_FLOATS or value.dtype.kind in "mM"):
        return list(value)  # tolist() would add digits to these floats, and make ints of times
    for method in ("tolist", "to_list"):
        if callable(to_list := getattr(value, method, None)):
            listed = to_list()
            return listed if isinstance(listed, list | tuple) else None  # a record is a tuple
    return None


def is_number_or_vector(value: Any) -> bool:
    """Whether a value is a number or a vector of NumPy, of a type that Arrow has too."""
    numpy = sys.modules.get("numpy")
    if numpy is None or type(value).__module__ != "numpy":  # a subclass can mean something else
        return False
    is_flat = isinstance(value, numpy.generic) or (type(value) is numpy.ndarray and value.ndim == 1)
    return bool(is_flat and value.dtype.isnative and value.dtype.char in "?bBhHiIlLqQefd")


def frame_rows(value: Any) -> list[dict[Any, Any]] | None:
    """Return the rows of a data frame; None for other values. The index of pandas is a column,
    unless it only numbers the rows. Raises ValueError if columns have the same name."""
    kind = type(value).__module__.partition(".")[0], type(value).__name__
    if kind == ("pandas", "DataFrame"):
        if value.index.name is not None or value.index.dtype.kind != "i":
            value = value.reset_index()
        names = [*value.columns]
        rows = value.itertuples(index=False, name=None)
    elif kind == ("polars", "DataFrame"):
        names = value.columns
        rows = value.iter_rows()
    elif kind in (("pyarrow", "Table"), ("pyarrow", "RecordBatch")):
        names = value.schema.names
        rows = zip(*(one.to_pylist() for one in value.columns), strict=True)
    else:
        return None
    return [_json_object([*zip(names, row, strict=True)]) for row in rows]


def to_scalar(value: Any, *, for_json: bool = False) -> Any:
    """Return a single value as a str, an int, a float, a bool or None; UNKNOWN if that is
    impossible.

    ``for_json``: write dates in JavaScript's format, and return a Decimal as it is.
    """
    if value is None or isinstance(value, str | int | float):
        return value.value if isinstance(value, enum.Enum) else value
    if isinstance(value, enum.Enum):
        return to_scalar(value.value, for_json=for_json)
    if type(value).__name__ in ("NAType", "NaTType"):  # from pandas
        return None
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat() if for_json else str(value)
    if isinstance(value, decimal.Decimal):
        if not for_json:
            return _digits(value)
        return value if value.is_finite() else None
    if isinstance(value, fractions.Fraction | uuid.UUID | datetime.timedelta):
        return str(value)
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    if type(value).__name__ in ("datetime64", "timedelta64"):  # from NumPy
        return None if value != value else str(value)
    if type(value).__name__ in _SHORT_FLOATS:
        return float(str(value))  # 0.1, where item() returns 0.10000000149011612
    if callable(item := getattr(value, "item", None)) and getattr(value, "ndim", 1) == 0:  # NumPy
        plain = item()
        return UNKNOWN if type(plain) is type(value) else to_scalar(plain, for_json=for_json)
    return UNKNOWN
