"""Lets Parquet files hold columns in which no dict has a key.

Parquet has no struct without fields. So in a file, such a struct gets a placeholder field without
values. All code that reads the file back removes that field again.

This module is imported only if there are tables to read or write.
"""

from __future__ import annotations

from typing import Any

import pyarrow as pa

PLACEHOLDER = "__no_keys__"

PLACEHOLDER_STRUCT = pa.struct([(PLACEHOLDER, pa.null())])
"""This is a stored format."""

EMPTY_STRUCT = pa.struct([])


def with_placeholders(kind: Any) -> Any:
    """Return the type that a column has in a file."""
    return _replace(kind, EMPTY_STRUCT, PLACEHOLDER_STRUCT)


def without_placeholders(kind: Any) -> Any:
    """Return the type that a column of a file stands for."""
    return _replace(kind, PLACEHOLDER_STRUCT, EMPTY_STRUCT)


def _replace(kind: Any, old: Any, new: Any) -> Any:
    if kind == old:
        return new
    fields = [kind.field(at) for at in range(kind.num_fields)]
    changed = [field.with_type(_replace(field.type, old, new)) for field in fields]
    if changed == fields:
        return kind
    if pa.types.is_struct(kind):
        return pa.struct(changed)
    if pa.types.is_map(kind):
        return pa.map_(*changed[0].type)
    if pa.types.is_large_list(kind):
        return pa.large_list(changed[0])
    return pa.list_(changed[0], getattr(kind, "list_size", -1))
