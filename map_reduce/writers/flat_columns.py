"""Holds a batch of a Parquet file's rows as columns, until the types of the whole file are known.

A *flat* column has short scalars of one type. It is stored in Arrow's layout, so its cells do not
become Python objects again. A column of embeddings is one matrix, and other columns are lists. The
conversion is lossless and chooses no types, so the file and any errors are the same as for rows.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from datetime import timezone
from functools import cached_property
from operator import attrgetter
from typing import Any

from map_reduce.util.native import compiled, kinds_of
from map_reduce.writers.nested_arrays import convert_nested_arrays, is_nested_array

ROWS_MIN = 256
"""Minimum number of rows for a batch to become columns. ``short_parts.py`` is faster with rows."""


def to_flat_columns(rows: list[Any], width: int) -> list[Any] | None:
    """Return the argument for :class:`FlatColumns`, or None for a few rows or a data frame."""
    if compiled is None or len(rows) < ROWS_MIN:
        return None
    columns = compiled.to_flat_columns(rows, width)
    return columns and [_stack_vectors(one) if type(one) is list else one for one in columns]


def _stack_vectors(cells: list[Any]) -> Any:
    """Return a matrix if all cells are numeric vectors of one type and length, or else the list."""
    numpy = sys.modules.get("numpy")
    if numpy is None or kinds_of(cells) != {numpy.ndarray}:
        return cells
    if len({*map(attrgetter("dtype", "shape"), cells)}) > 1 or cells[0].ndim != 1:
        return cells
    return numpy.array(cells) if is_nested_array(cells[0][None]) else cells


class FlatColumns:
    """A batch of rows, stored by column. Iterating yields the original rows as lists of cells."""

    def __init__(self, packed: list[Any]) -> None:
        self.columns = [one if type(one) is list else BufferedCells(one) for one in packed]

    def __len__(self) -> int:
        return len(self.columns[0])

    def __iter__(self) -> Iterator[list[Any]]:
        return map(list, zip(*self.columns, strict=True))


class BufferedCells(Sequence[Any]):
    """Cells of one type in an Arrow array. Only errors and rare casts need the original values."""

    def __init__(self, layout: Any) -> None:
        # Imported lazily, because it imports pyarrow.
        from map_reduce.writers.plain_arrays import assemble_array

        if is_nested_array(layout):
            self.array = convert_nested_arrays([layout]).flatten()
            self._values = [*layout]
        else:
            self.array = assemble_array(*layout)

    def __len__(self) -> int:
        return len(self.array)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._values)

    def __getitem__(self, at: Any) -> Any:
        return self._values[at]

    @cached_property
    def _values(self) -> list[Any]:
        if getattr(self.array.type, "tz", None) is None:
            return [*self.array.to_pylist()]
        # pyarrow would use another class for UTC.
        naive = self.array.view("timestamp[us]").to_pylist()
        return [time and time.replace(tzinfo=timezone.utc) for time in naive]
