"""Inspects and rewrites nested Arrow types.

This module is imported only when tables are read or written.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pyarrow as pa
from pyarrow import types


def is_list(kind: Any) -> bool:
    """Return whether an Arrow type is any kind of list, excluding maps."""
    return bool(types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind))


def map_child_types(kind: Any, change: Callable[[Any], Any]) -> Any:
    """Apply ``change`` to each child type of a nested type, and make the children nullable."""
    if types.is_map(kind):
        return pa.map_(change(kind.key_type), change(kind.item_type))
    if types.is_struct(kind):
        return pa.struct([(field.name, change(field.type)) for field in kind])
    if types.is_large_list(kind):
        return pa.large_list(change(kind.value_type))
    if is_list(kind):
        return pa.list_(change(kind.value_type), getattr(kind, "list_size", -1))
    return kind


def with_child_fields(kind: Any, children: list[Any]) -> Any:
    """Return a struct, map or list type with other child fields, keeping their nullability."""
    if types.is_struct(kind):
        return pa.struct(children)
    if types.is_map(kind):
        return pa.map_(*children[0].type, keys_sorted=kind.keys_sorted)
    if types.is_large_list(kind):
        return pa.large_list(children[0])
    return pa.list_(children[0], getattr(kind, "list_size", -1))
