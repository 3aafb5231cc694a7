"""Lets Parquet files store columns in which every dict is empty.

Parquet does not support structs without fields, so such a struct is saved with an all-null
placeholder field. All code that reads the file back removes this field again.

This module is imported only when tables are read or written.
"""

from __future__ import annotations

from typing import Any

import pyarrow as pa

PLACEHOLDER = "__no_keys__"

PLACEHOLDER_STRUCT = pa.struct([(PLACEHOLDER, pa.null())])
"""The type that replaces an empty struct in Parquet files. It is stored, so it must not change."""

EMPTY_STRUCT = pa.struct([])


def insert_placeholders(kind: Any) -> Any:
    """Replace the empty structs in an Arrow type with placeholders that Parquet can store."""
    return _replace(kind, EMPTY_STRUCT, PLACEHOLDER_STRUCT)


def remove_placeholders(kind: Any) -> Any:
    """Replace the placeholder structs in a file's Arrow type with the original empty structs."""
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
