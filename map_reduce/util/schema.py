"""The one value that says which columns a pipeline has, and the types that are known.

``client/pipeline/planning/known_columns.py`` finds it. It is what the steps and the files promise,
but a function can change a row in place, and files can differ. So it never changes a value or hides
a column: a type holds only if the values fit it, and the names are for a result without rows.

Pickled plans name these classes, so their names and the order of their fields are a format.
"""

from __future__ import annotations

from typing import Any

import msgspec


class Column(msgspec.Struct, frozen=True):
    """A column, whose values can also be None.

    Attributes:
        type: the name of the values' class, such as "int", "float", "Decimal", "bool", "date",
            "datetime", "str", "bytes" or "list"; "" if it is unknown.
        arrow: the serialized field of its source, if that is Parquet or Arrow.
        has_zone: whether its timestamps are known to have a time zone.
        is_unseen: whether it is text only because the sample for ``"infer"`` had no value of it.
        saved: the serialized field of the file that it comes from, if a note there gives it another
            type in frames (``writers/type_metadata.py``).
    """

    name: Any
    type: str = ""
    arrow: bytes = b""
    has_zone: bool = False
    is_unseen: bool = False
    saved: bytes = b""

    def __repr__(self) -> str:
        """Keys of the cache contain this text, so a new field may appear only if it is set."""
        saved = f", saved={self.saved!r}" if self.saved else ""
        return (
            f"Column(name={self.name!r}, type={self.type!r}, arrow={self.arrow!r}, "
            f"has_zone={self.has_zone!r}, is_unseen={self.is_unseen!r}{saved})"
        )

    @property
    def is_typed(self) -> bool:
        return bool(self.type or self.arrow)

    def arrow_field(self) -> Any:
        """Return the ``pyarrow.Field`` of its source, with its present name; None without one."""
        return self._read_field(self.arrow)

    def saved_field(self) -> Any:
        """Return the ``pyarrow.Field`` for ``saved``, as :meth:`arrow_field` does."""
        return self._read_field(self.saved)

    def _read_field(self, serialized: bytes) -> Any:
        if not serialized:
            return None
        import pyarrow as pa

        field = pa.ipc.read_schema(pa.py_buffer(serialized)).field(0)
        return field.with_name(str(self.name)).with_nullable(True)


class Schema(msgspec.Struct, frozen=True):
    """The columns of rows, in order. It is false if they are unknown."""

    columns: tuple[Column, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.columns)

    @property
    def names(self) -> tuple[Any, ...]:
        return tuple(column.name for column in self.columns)

    @property
    def by_name(self) -> dict[Any, Column]:
        return {column.name: column for column in self.columns}


UNKNOWN = Schema()
