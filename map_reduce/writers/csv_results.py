"""Formats the results of a job as rows of CSV, and keeps track of their columns.

A row has the cells of its key and then those of its value. Whether a file gets a header, and which
columns it has, is known only after all tasks have ended. So rows are written as they come, and a
:class:`RowShapes` notes what their cells mean. ``client/results/csv_headers.py`` uses that note.
"""

from __future__ import annotations

import json
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, groupby, repeat
from typing import Any

from map_reduce.writers.csv_cells import csv_row_formatter, looks_like_formula
from map_reduce.writers.fields import fields_of
from map_reduce.writers.formats import unwritable_error
from map_reduce.writers.values import UNKNOWN, json_encoder, to_scalar

Shape = int | tuple[str, ...] | None
"""The cells of a key or a value: None for a single one, the length of a tuple, or field names."""

RowShape = tuple[Shape, Shape]

ResultColumn = tuple[str, str]
"""The side, "key" or "value", and the name of a cell there."""

_SINGLE_CELLS: RowShape = (None, None)

_SCALARS = frozenset((str, int, float, bool, type(None)))


class _ShapedLine(str):
    """The text of a row that is more than a single key and a single value."""

    __slots__ = ("has_names", "shape")

    has_names: bool
    shape: RowShape


def csv_result_formatter(*, raw: bool) -> Callable[[Any, Any], str]:
    """Return the function that writes a result as a row. Nested values become JSON.

    Args:
        raw: do not protect text that a spreadsheet could take for a formula.
    """
    format_row, to_json = csv_row_formatter(), json_encoder()

    def format_cells(row: list[Any]) -> str:
        for at, cell in enumerate(row):
            if type(cell) in (int, float) or cell is None:
                continue
            if not isinstance(cell, str | int | float):
                scalar = to_scalar(cell)
                row[at] = cell = to_json(cell) if scalar is UNKNOWN else scalar
            if not raw and isinstance(cell, str) and looks_like_formula(cell):
                row[at] = f"'{cell}"
        return format_row(row)

    def line(key: Any, value: Any) -> str:
        if type(key) in _SCALARS and type(value) in _SCALARS and value is not None:
            return format_cells([key, value])
        try:
            key_shape, key_cells, key_has_names = _split(key)
            value_shape, value_cells, value_has_names = _split(value)
            shaped = _ShapedLine(format_cells([*key_cells, *value_cells]))
        except (TypeError, ValueError, RecursionError) as error:
            raise unwritable_error("a row of CSV", key, value, str(error)) from error
        shaped.shape = key_shape, 0 if value is None else value_shape  # None fits all columns
        shaped.has_names = key_has_names or value_has_names
        return shaped

    return line


def _split(value: Any) -> tuple[Shape, Iterable[Any], bool]:
    """Return the shape and the cells of a key or a value, and whether it calls for a header.

    A named tuple does not: like any tuple it is saved without one, and programs rely on that.
    """
    if type(value) in _SCALARS:
        return None, (value,), False
    if (fields := fields_of(value)) is None:
        is_sequence = isinstance(value, tuple | list)
        return (len(value), value, False) if is_sequence else (None, (value,), False)
    names = tuple(map(str, fields))
    if len(set(names)) < len(names):
        raise ValueError(f"several columns would be named {max(names, key=names.count)!r}")
    return names, fields.values(), not isinstance(value, tuple)


def _list_columns(shape: RowShape) -> tuple[ResultColumn, ...]:
    columns: list[ResultColumn] = []
    for side, cells in zip(("key", "value"), shape, strict=True):
        if isinstance(cells, int):
            cells = tuple(f"{side}_{at}" for at in range(cells))
        columns += ((side, field) for field in ((side,) if cells is None else cells))
    return tuple(columns)


def name_result_columns(columns: Iterable[ResultColumn]) -> dict[ResultColumn, str]:
    """Return the columns of all rows in their order, with the names that a table gives them."""
    unique = [*dict.fromkeys(columns)]
    names: dict[str, ResultColumn] = {}
    for side in ("key", "value"):
        for column in [column for column in unique if column[0] == side] or [(side, side)]:
            name = column[1]
            while name in names:
                name = f"{side}_{name}"
            names[name] = column
    return {column: name for name, column in names.items()}


class RowShapes:
    """The columns of each row of a file.

    Attributes:
        has_names: whether a key or a value was a dict or a dataclass.
    """

    def __init__(self) -> None:
        self.has_names = False
        self._numbers: dict[RowShape, int] = {}
        self._runs = array("I")  # in turns: the number of a shape, and how many rows have it

    def add(self, lines: Sequence[str]) -> None:
        """Note more rows, as :func:`csv_result_formatter` has returned them."""
        self.has_names |= any(map(getattr, lines, repeat("has_names"), repeat(False)))
        for shape, rows in groupby(map(getattr, lines, repeat("shape"), repeat(_SINGLE_CELLS))):
            self._runs.extend((self._numbers.setdefault(shape, len(self._numbers)), len([*rows])))

    def summarize(self) -> FileColumns:
        """Return the columns of the rows so far."""
        return FileColumns([*map(_list_columns, self._numbers)], self._runs)


class FileColumns:
    """The columns of the rows of a finished file.

    Args:
        layouts: the different lists of columns.
        runs: in turns, an index of ``layouts`` and the number of rows in a run that have it.
    """

    def __init__(self, layouts: Sequence[tuple[ResultColumn, ...]], runs: Sequence[int]) -> None:
        self.layouts = layouts
        self._runs = runs

    def by_row(self) -> Iterator[tuple[ResultColumn, ...]]:
        """Return the columns of each row in turn."""
        layouts = map(self.layouts.__getitem__, self._runs[::2])
        return chain.from_iterable(map(repeat, layouts, self._runs[1::2]))

    def find_common(self) -> tuple[ResultColumn, ...]:
        """Return the columns that describe all rows, of which some can end early; or none."""
        widest = max(self.layouts, key=len, default=())
        return widest if all(widest[: len(other)] == other for other in self.layouts) else ()

    def encode(self) -> bytes:
        """Return all this as one line."""
        return json.dumps([self.layouts, [*self._runs]]).encode() + b"\n"

    @classmethod
    def decode(cls, line: bytes) -> FileColumns:
        """Read the line of :meth:`encode`."""
        layouts, runs = json.loads(line)
        return cls([tuple(map(tuple, layout)) for layout in layouts], runs)
