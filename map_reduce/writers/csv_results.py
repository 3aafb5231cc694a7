"""Encodes results and items for CSV, and keeps track of the columns of a job's rows.

Whether a job's file gets a header, and which columns it has, is known only after all tasks have
ended. So its rows are written as they come, and a :class:`FileColumns` notes what their cells
mean. ``client/results/alignment.py`` uses that note.
"""

from __future__ import annotations

import json
import sys
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, repeat
from typing import Any

from map_reduce.writers.columns import (
    JOB,
    SCALARS,
    ResultColumn,
    ResultRow,
    fields_of,
    split_item,
    split_pair,
)
from map_reduce.writers.csv_cells import csv_row_formatter, protect_formula
from map_reduce.writers.unwritable import (
    CONVERT_ADVICE,
    ENCODING_ERRORS,
    unwritable_error,
    unwritable_item_error,
)
from map_reduce.writers.values import UNKNOWN, json_encoder, to_scalar

_SINGLE_CELLS = split_pair(0, 0, JOB)[0]

_NUMBERS = frozenset((int, float, bool))

_WITHOUT_NAMES = SCALARS | {tuple, list}

_READS_NUL = sys.version_info >= (3, 11)


class _ShapedLine(str):
    """The text of a row that is more than a single key and a single value."""

    __slots__ = ("columns", "has_names")

    columns: tuple[ResultColumn, ...]
    has_names: bool


def _cell_encoder(*, raw: bool) -> Callable[[list[Any]], list[str]]:
    """Return the function that replaces the cells of a list by texts. Nested values become JSON.

    Args:
        raw: do not protect text that a spreadsheet could take for a formula.
    """
    to_json = json_encoder()

    def to_texts(cells: list[Any]) -> list[str]:
        for at, cell in enumerate(cells):
            if type(cell) in _NUMBERS:
                cells[at] = f"{cell}"
                continue
            text = cell if type(cell) is str else to_scalar(cell)
            if isinstance(text, str):
                cells[at] = text if raw else protect_formula(text)
            else:
                cells[at] = to_json(cell) if text is UNKNOWN else "" if text is None else str(text)
        if not _READS_NUL:
            _refuse_nul(cells)
        return cells

    return to_texts


def _refuse_nul(texts: list[str]) -> None:
    if "\0" in "".join(texts):
        raise ValueError("before Python 3.11, a cell cannot contain a NUL character")


def csv_result_encoder(*, raw: bool) -> Callable[[Any, Any], str]:
    """Return the function that writes a result as a row. ``raw``: see :func:`_cell_encoder`."""
    format_row, to_texts = csv_row_formatter(), _cell_encoder(raw=raw)

    def encode(key: Any, value: Any) -> str:
        try:
            if type(key) in SCALARS and type(value) in SCALARS and value is not None:
                return format_row(to_texts([key, value]))
            columns, cells = split_pair(key, value, JOB)
            line = _ShapedLine(format_row(to_texts(cells)))
        except ENCODING_ERRORS as error:
            raise unwritable_error("a CSV row", key, value, str(error)) from error
        line.columns = columns[:-1] if value is None else columns  # None fits all columns
        line.has_names = _calls_for_header(value) or _calls_for_header(key)
        return line

    return encode


def _calls_for_header(value: Any) -> bool:
    """A named tuple does not: like any tuple it is saved without one, and programs rely on that."""
    if type(value) in _WITHOUT_NAMES or isinstance(value, tuple):
        return False
    return fields_of(value) is not None


def csv_item_encoder(*, raw: bool) -> Callable[[Any], ResultRow]:
    """Return the function that converts an item to texts. ``raw``: see :func:`_cell_encoder`."""
    to_texts = _cell_encoder(raw=raw)

    def encode(item: Any) -> ResultRow:
        columns, cells = split_item(item)
        try:
            if not _READS_NUL:
                _refuse_nul([name for _, name in columns])
            return columns, to_texts(cells)
        except ENCODING_ERRORS as error:
            raise unwritable_item_error("a CSV row", item, str(error), CONVERT_ADVICE) from error

    return encode


class FileColumns:
    """The columns of each row of a file.

    Attributes:
        has_names: whether a key or a value of an added row was a dict or a dataclass.

    Args:
        runs: in turns, an index of ``layouts`` and the number of rows in a run that have it.
    """

    def __init__(
        self, layouts: Iterable[tuple[ResultColumn, ...]] = (), runs: list[int] | None = None
    ) -> None:
        self.has_names = False
        self._numbers = {layout: number for number, layout in enumerate(layouts)}
        self._runs = runs or array("I")

    @property
    def layouts(self) -> list[tuple[ResultColumn, ...]]:
        """The different lists of columns."""
        return [*self._numbers]

    def add(self, lines: Sequence[str]) -> None:
        """Note more rows, as :func:`csv_result_encoder` has returned them."""
        self.has_names |= any(map(getattr, lines, repeat("has_names"), repeat(False)))
        for layout, rows in groupby(map(getattr, lines, repeat("columns"), repeat(_SINGLE_CELLS))):
            self._runs.extend((self._numbers.setdefault(layout, len(self._numbers)), len([*rows])))

    def runs(self) -> Iterator[tuple[int, int]]:
        """Return, for each run of rows in turn, its index of ``layouts`` and its length."""
        return zip(self._runs[::2], self._runs[1::2], strict=True)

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
