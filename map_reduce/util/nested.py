"""Looks up values in nested mappings by dotted names such as ``user.id``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

MISSING: Any = object()


def find_nested(row: Mapping[Any, Any], name: object) -> Any:
    """Return the value for a key or a dotted path of keys, or :data:`MISSING` if there is none.

    A key that itself contains dots takes precedence over a path. As in SQL, any field of a null
    value is null.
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
