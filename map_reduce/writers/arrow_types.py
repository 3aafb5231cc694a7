"""Inspects and rewrites nested Arrow types.

This module is imported only when tables are read or written.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pyarrow as pa
from pyarrow import types

_UNPORTABLE_OFFSET = re.compile(r"[+-]\d\d:(?!00)\d\d|\+(1[5-9]|2\d):00|-(1[3-9]|2\d):00")
"""The UTC offsets that Polars rejects: all but the whole hours from -12 to +14."""

_ZONES_BY_OFFSET = {
    "-09:30": "Pacific/Marquesas",
    "+03:30": "Asia/Tehran",
    "+04:30": "Asia/Kabul",
    "+05:30": "Asia/Kolkata",
    "+05:45": "Asia/Kathmandu",
    "+06:30": "Asia/Yangon",
    "+08:45": "Australia/Eucla",
    "+09:30": "Australia/Darwin",
}
"""Named zones that have one offset all year. Unlike UTC, they preserve the local time of day."""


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


def to_portable_type(kind: Any) -> Any:
    """Replace each UTC offset that Polars rejects with an equivalent named zone, or with UTC."""
    if types.is_timestamp(kind) and _UNPORTABLE_OFFSET.fullmatch(kind.tz or ""):
        return pa.timestamp(kind.unit, _ZONES_BY_OFFSET.get(kind.tz, "UTC"))
    children = [kind.field(at).type for at in range(kind.num_fields)]
    # Rebuilding a type without such an offset would change the nullability of its children.
    if all(to_portable_type(child) == child for child in children):
        return kind
    return map_child_types(kind, to_portable_type)


def with_portable_zones(table: Any) -> Any:
    """Return a table with the same instants, in time zones that Polars accepts."""
    for at, field in enumerate(table.schema):
        kind = to_portable_type(field.type)
        if kind != field.type:
            # A view only replaces the type, and works for nested types that pyarrow cannot cast.
            column = pa.chunked_array([chunk.view(kind) for chunk in table[at].chunks], kind)
            table = table.set_column(at, field.with_type(kind), column)
    return table
