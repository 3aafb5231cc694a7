"""Finds the named fields of a value, which become columns."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

_SCALARS = frozenset((str, int, float, bool, bytes, type(None)))


def fields_of(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields of a mapping, a dataclass or a named tuple; None for other values."""
    kind = type(value)
    if kind in _SCALARS or kind is tuple:
        return None
    if kind is dict or isinstance(value, Mapping):
        return value  # type: ignore[no-any-return]
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return dict(zip(value._fields, value, strict=True))
    if dataclasses.is_dataclass(kind):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}
    return None
