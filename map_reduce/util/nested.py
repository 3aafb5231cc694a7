"""Finds values in nested mappings by names such as ``user.id``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

MISSING: Any = object()


def find_nested(row: Mapping[Any, Any], name: object) -> Any:
    """Return the value of a key, or of keys that are joined by dots; else :data:`MISSING`.

    A key that itself contains dots wins. Everything inside a null is null, as in SQL.
    """
    if name in row:
        return row[name]
    if not isinstance(name, str):
        return MISSING
    dot = len(name)
    while (dot := name.rfind(".", 0, dot)) >= 0:
        inner = row.get(name[:dot], MISSING)
        if inner is None:
            return None
        is_mapping = isinstance(inner, Mapping)
        if is_mapping and (value := find_nested(inner, name[dot + 1 :])) is not MISSING:
            return value
    return MISSING
