"""Records the original types of values in a saved file, and restores them when the file is read.

A saved column has the type that best suits other programs (``column_types.py``). Its *own type*, or
original type, is the one that its values need, such as ``decimal(4, 2)`` for 12.99 or ``int64`` for
any int. If the two differ, the original type is stored in the field's metadata, in an entry called
the *note*. See ``docs/decisions/0059-saved-files-record-types.md``.

This module is imported only when tables are read or written.
"""

from __future__ import annotations

import base64
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Any

import pyarrow as pa
from pyarrow import types

from map_reduce.writers.arrow_arrays import (
    CONVERSION_ERRORS,
    array_of_type,
    exact_cast,
    prefer_decimals,
)
from map_reduce.writers.arrow_types import is_list
from map_reduce.writers.chunking import has_fixed_chunks
from map_reduce.writers.column_types import (
    is_convertible,
    to_utc_type,
    type_for_null_column,
)
from map_reduce.writers.empty_dicts import insert_placeholders, remove_placeholders
from map_reduce.writers.portable_zones import (
    change_zones,
    has_recorded_offsets,
    to_portable_field,
    with_recorded_offsets,
)
from map_reduce.writers.row_groups import with_default_item_names

ORIGINAL_TYPE_KEY = b"map_reduce.own_type"
"""The field metadata key under which a column's original type is stored.

The value is a Base64-encoded Arrow schema with one field. This is a stored format.
"""


def with_original_type(field: Any, own: Any) -> Any:
    """Return the field with ``own`` recorded as its original type, unless the types are equal."""
    metadata = {
        key: value for key, value in (field.metadata or {}).items() if key != ORIGINAL_TYPE_KEY
    }
    if own != field.type:
        if has_fixed_chunks():
            own = with_default_item_names(pa.field("", own)).type
        metadata[ORIGINAL_TYPE_KEY] = base64.b64encode(
            pa.schema([("", own)]).serialize().to_pybytes()
        )
    return field.with_metadata(metadata) if metadata else field.remove_metadata()


def without_original_type(field: Any) -> Any:
    return with_original_type(field, field.type) if has_original_type(field) else field


def has_original_type(field: Any) -> bool:
    return ORIGINAL_TYPE_KEY in (field.metadata or {})


def get_original_type(field: Any) -> Any:
    """Return a field's original type, which is its type unless another one is recorded."""
    own = _read_original_type(field)
    return field.type if own is None else own


def restored_type(field: Any) -> Any:
    """Return the type in which this library reads a saved column, based on the field's metadata."""
    own = _read_original_type(field)
    return field.type if own is None else _combine(remove_placeholders(field.type), own)


def to_stored_field(field: Any) -> Any:
    """Return a field that Parquet can store (see ``empty_dicts.py``), and Polars can read."""
    stored = to_portable_field(field.with_type(insert_placeholders(field.type)))
    if stored.type == field.type:
        return stored
    # Releases up to 0.9.0 can restore a replaced offset only from the original type.
    return with_original_type(stored, get_original_type(field))


def restore_schema_offsets(schema: Any) -> Any:
    """Return a saved file's schema with its original UTC offsets (``portable_zones.py``)."""
    if not any(map(has_recorded_offsets, schema)):
        return schema
    return pa.schema(map(_restore_field_offsets, schema), schema.metadata)


def restore_offsets(batch: Any) -> Any:
    """Return a saved record batch with its original UTC offsets."""
    schema = restore_schema_offsets(batch.schema)
    columns = [*map(change_zones, batch.columns, schema.types)]
    return _replace_columns(batch, columns, schema)


def _restore_field_offsets(field: Any) -> Any:
    if not has_recorded_offsets(field):
        return field
    restored = with_recorded_offsets(field)
    own = _read_original_type(restored)
    # This removes the original type if it was recorded only because of the offsets.
    return restored if own is None else with_original_type(restored, own)


def restore_batch(batch: Any) -> Any:
    """Cast a saved record batch back to its original types, and remove the type metadata."""
    fields = []
    columns = []
    for field, column in zip(batch.schema, batch.columns, strict=True):
        columns.append(_cast_if_exact(column, restored_type(field)))
        fields.append(without_original_type(field).with_type(columns[-1].type))
    return _replace_columns(batch, columns, pa.schema(fields, batch.schema.metadata))


def _replace_columns(batch: Any, columns: list[Any], schema: Any) -> Any:
    # A batch has rows but no columns if only partition columns are read. Rebuilding it from an
    # empty list of arrays would lose its row count.
    return pa.RecordBatch.from_arrays(columns, schema=schema) if columns else batch


def are_schemas_equivalent(schema: Any, other: Any) -> bool:
    """Return whether two file schemas look the same, both to other programs and to this library."""
    return bool(schema == other) and all(
        one.metadata == two.metadata or restored_type(one) == restored_type(two)
        for one, two in zip(schema, other, strict=True)
    )


class OriginalTypes:
    """Collects the original column types of several tables or files.

    The keys of a struct get the order in which they are first added.
    """

    def __init__(self, schemas: Iterable[Any] = ()) -> None:
        self._by_name: defaultdict[str, dict[Any, None]] = defaultdict(dict)
        for schema in schemas:
            self.add(schema)

    def add(self, schema: Any) -> None:
        for field in schema:
            self._by_name[field.name][get_original_type(field)] = None

    def annotate_schema(self, schema: Any) -> Any:
        """Return the schema with each column's common original type recorded in its metadata."""
        return pa.schema(
            with_original_type(field, self._find_common_type(field)) for field in schema
        )

    def _find_common_type(self, field: Any) -> Any:
        kinds = [*self._by_name[field.name]] or [field.type]
        if len(kinds) == 1:
            return kinds[0]
        # The second attempt is for a column that is saved in UTC because its zones differ.
        for candidates in (kinds, map(to_utc_type, kinds)):
            schemas = prefer_decimals([pa.schema([("", kind)]) for kind in candidates])
            with suppress(pa.ArrowException):
                return pa.unify_schemas(schemas, promote_options="permissive").field(0).type
            if field.type != to_utc_type(field.type):
                break
        # The original types are incompatible, so only the file's type can hold all values.
        return field.type


def _read_original_type(field: Any) -> Any:
    note = (field.metadata or {}).get(ORIGINAL_TYPE_KEY)
    return None if note is None else _decode(note)


@lru_cache(maxsize=1024)
def _decode(note: bytes) -> Any:
    """Decode an original type from field metadata.

    Return None if the metadata is corrupt, because the column itself is still readable.
    """
    try:
        return pa.ipc.read_schema(pa.py_buffer(base64.b64decode(note))).field(0).type
    except (pa.ArrowException, OSError, ValueError, IndexError):
        return None


def _combine(stored: Any, own: Any) -> Any:
    """Combine a column's original type ``own`` with the type ``stored`` in the file.

    The original type is preferred, except for maps and for parts that contain only nulls.
    """
    is_empty = types.is_null(own)
    if is_list(stored) and (is_empty or is_list(own)):
        item = _combine(stored.value_type, own if is_empty else own.value_type)
        is_large = types.is_large_list(own) and types.is_large_list(stored)
        return (pa.large_list if is_large else pa.list_)(stored.value_field.with_type(item))
    if types.is_struct(stored) and (is_empty or types.is_struct(own)):
        parts = {} if is_empty else {part.name: part.type for part in own}
        return pa.struct(
            [one.with_type(_combine(one.type, parts.get(one.name, pa.null()))) for one in stored]
        )
    if is_empty:
        return type_for_null_column(stored)
    return own if is_convertible(own, stored) and not types.is_map(stored) else stored


def _cast_if_exact(column: Any, kind: Any) -> Any:
    """Cast a column to ``kind`` if that is lossless, and otherwise return it unchanged.

    The cast can fail if another program has changed the values but kept our type metadata.
    """
    if column.type == kind:
        return column
    # pyarrow rounds silently when it casts to float16 or float32, so verify the result.
    if _has_narrow_floats(kind):
        with suppress(*CONVERSION_ERRORS):
            return exact_cast(column, kind)
        return column
    with suppress(*CONVERSION_ERRORS):
        return column.cast(kind)
    # pyarrow does not implement every cast, so fall back to converting Python values.
    with suppress(*CONVERSION_ERRORS):
        return array_of_type(column.to_pylist(), kind)
    return column


def _has_narrow_floats(kind: Any) -> bool:
    parts = (kind.field(at).type for at in range(kind.num_fields))
    return kind in (pa.float16(), pa.float32()) or any(map(_has_narrow_floats, parts))
