"""Notes in a saved file which types its values had, and restores these when the file is read.

A column of a file has the type that suits other programs (``column_types.py``). Its *own type* is
the one that its values need, such as ``decimal(4, 2)`` for 12.99, or ``int64`` for any int. If the
two differ, the metadata of the field has the own type. See
``docs/decisions/0059-files-note-the-types-of-their-values.md``.

This module is imported only if there are tables to read or write.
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
from map_reduce.writers.column_types import can_become, is_list, type_for_no_values
from map_reduce.writers.empty_dicts import with_placeholders, without_placeholders

NOTE_KEY = b"map_reduce.own_type"
"""Its value is a serialized Arrow schema with one field, in Base64. This is a stored format."""


def with_note(field: Any, own: Any) -> Any:
    """Return a field that notes this own type, unless that is the type of the field."""
    metadata = {key: value for key, value in (field.metadata or {}).items() if key != NOTE_KEY}
    if own != field.type:
        metadata[NOTE_KEY] = base64.b64encode(pa.schema([("", own)]).serialize().to_pybytes())
    return field.with_metadata(metadata) if metadata else field.remove_metadata()


def without_note(field: Any) -> Any:
    return with_note(field, field.type) if has_note(field) else field


def has_note(field: Any) -> bool:
    return NOTE_KEY in (field.metadata or {})


def restored_type(field: Any) -> Any:
    """Return the type in which this library reads a column of a file."""
    own = _read_note(field)
    return field.type if own is None else _combine(without_placeholders(field.type), own)


def to_stored_field(field: Any) -> Any:
    """Return a field with a type that Parquet can hold (``empty_dicts.py``)."""
    kind = with_placeholders(field.type)
    own = _read_note(field)
    if kind == field.type:
        return field
    return with_note(field.with_type(kind), field.type if own is None else own)


def restore_batch(batch: Any) -> Any:
    """Return a record batch of a file with the restored types, and without notes."""
    fields = []
    columns = []
    for field, column in zip(batch.schema, batch.columns, strict=True):
        columns.append(_cast_if_exact(column, restored_type(field)))
        fields.append(without_note(field).with_type(columns[-1].type))
    return pa.RecordBatch.from_arrays(columns, schema=pa.schema(fields, batch.schema.metadata))


def are_read_alike(schema: Any, other: Any) -> bool:
    """Whether two files have the same columns, both for other programs and for this library."""
    return bool(schema == other) and all(
        one.metadata == two.metadata or restored_type(one) == restored_type(two)
        for one, two in zip(schema, other, strict=True)
    )


class OwnTypes:
    """Collects the own types of the columns of some tables or files."""

    def __init__(self, schemas: Iterable[Any] = ()) -> None:
        self._by_name: defaultdict[str, dict[Any, None]] = defaultdict(dict)
        for schema in schemas:
            self.add(schema)

    def add(self, schema: Any) -> None:
        for field in schema:
            own = _read_note(field)
            self._by_name[field.name][field.type if own is None else own] = None

    def note_in(self, schema: Any) -> Any:
        """Return the schema with notes that hold for all that was added."""
        return pa.schema(with_note(field, self._find_common(field)) for field in schema)

    def _find_common(self, field: Any) -> Any:
        kinds = sorted(self._by_name[field.name], key=str) or [field.type]
        if len(kinds) == 1:
            return kinds[0]
        schemas = prefer_decimals([pa.schema([("", kind)]) for kind in kinds])
        try:
            return pa.unify_schemas(schemas, promote_options="permissive").field(0).type
        except pa.ArrowException:  # only the type of the file holds all values
            return field.type


def _read_note(field: Any) -> Any:
    note = (field.metadata or {}).get(NOTE_KEY)
    return None if note is None else _decode(note)


@lru_cache(maxsize=1024)
def _decode(note: bytes) -> Any:
    """Return the type in a note; None if it is damaged, since the column itself can be read."""
    try:
        return pa.ipc.read_schema(pa.py_buffer(base64.b64decode(note))).field(0).type
    except (pa.ArrowException, OSError, ValueError, IndexError):
        return None


def _combine(stored: Any, own: Any) -> Any:
    """Return the own type, but with the stored one where there are no values, or a map."""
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
        return type_for_no_values(stored)
    return own if can_become(own, stored) and not types.is_map(stored) else stored


def _cast_if_exact(column: Any, kind: Any) -> Any:
    """Another program can have changed the values and kept the note. Then they stay as they are."""
    if column.type == kind:
        return column
    if _has_narrow_floats(kind):  # pyarrow rounds to these without an error
        with suppress(*CONVERSION_ERRORS):
            return exact_cast(column, kind)
        return column
    with suppress(*CONVERSION_ERRORS):
        return column.cast(kind)
    with suppress(*CONVERSION_ERRORS):  # pyarrow lacks some casts
        return array_of_type(column.to_pylist(), kind)
    return column


def _has_narrow_floats(kind: Any) -> bool:
    parts = (kind.field(at).type for at in range(kind.num_fields))
    return kind in (pa.float16(), pa.float32()) or any(map(_has_narrow_floats, parts))
