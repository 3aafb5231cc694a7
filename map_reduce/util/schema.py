"""The schema of a pipeline: its column names, and their types where known.

``client/pipeline/planning/known_columns.py`` infers the schema from the steps and the input files.
It can be wrong, because a function can modify a row in place and files can differ from each other.
A schema therefore never changes a value or hides a column. A type is applied only if the values fit
it, and the names are used only for a result without rows.

Cache keys contain these classes, so their names and field order must not change.
"""

from __future__ import annotations

from typing import Any

import msgspec


class Column(msgspec.Struct, frozen=True):
    """The name and type of a column. All columns are nullable.

    Attributes:
        type: the class name of the values, such as "int", "float", "Decimal", "bool", "date",
            "datetime", "str", "bytes" or "list". Empty if the type is unknown.
        arrow: the serialized Arrow field of the column's source, if that is Parquet or Arrow.
        has_zone: whether the column's timestamps are known to have a time zone.
        is_unseen: whether the type defaulted to str because the sample for ``"infer"`` contained no
            value in this column.
        saved: the serialized Arrow field in the source file, if the file's metadata gives the
            column a different type in data frames (``writers/type_metadata.py``).
    """

    name: Any
    type: str = ""
    arrow: bytes = b""
    has_zone: bool = False
    is_unseen: bool = False
    saved: bytes = b""

    def __repr__(self) -> str:
        """Return the column's repr, which is part of cache keys.

        To keep existing keys valid, include a newly added field only if it is set.
        """
        saved = f", saved={self.saved!r}" if self.saved else ""
        return (
            f"Column(name={self.name!r}, type={self.type!r}, arrow={self.arrow!r}, "
            f"has_zone={self.has_zone!r}, is_unseen={self.is_unseen!r}{saved})"
        )

    @property
    def is_typed(self) -> bool:
        return bool(self.type or self.arrow)

    def arrow_field(self) -> Any:
        """Return the source's ``pyarrow.Field`` under the column's current name, or None."""
        return self._read_field(self.arrow)

    def saved_field(self) -> Any:
        """Return ``saved`` as a ``pyarrow.Field`` under the column's current name, or None."""
        return self._read_field(self.saved)

    def _read_field(self, serialized: bytes) -> Any:
        if not serialized:
            return None
        import pyarrow as pa

        field = pa.ipc.read_schema(pa.py_buffer(serialized)).field(0)
        return field.with_name(str(self.name)).with_nullable(True)  # noqa: FBT003


class Schema(msgspec.Struct, frozen=True):
    """The ordered columns of a pipeline's rows. A schema is falsy if the columns are unknown."""

    columns: tuple[Column, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.columns)

    @property
    def names(self) -> tuple[Any, ...]:
        return tuple(column.name for column in self.columns)

    @property
    def by_name(self) -> dict[Any, Column]:
        return {column.name: column for column in self.columns}


class SchemaWithMetadata(Schema, frozen=True):
    """The schema for Parquet files that keep metadata of the input.

    Attributes:
        metadata: a serialized Arrow schema with the file metadata, and the fields that have
            metadata (``client/pipeline/source_metadata.py``).
    """

    metadata: bytes = b""


UNKNOWN = Schema()
