"""Encodes results and items as CSV, and tracks the columns of a job's rows.

Whether a job's file gets a header, and which columns it has, is known only after all tasks have
finished. Rows are therefore written immediately, and a :class:`FileColumns` records the columns of
each row. ``client/results/alignment.py`` uses this information afterwards.
"""

from __future__ import annotations

import json
import sys
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import groupby, repeat
from typing import Any

from map_reduce.util.native import compiled
from map_reduce.writers.columns import (
    JOB,
    SCALARS,
    ResultColumn,
    ResultRow,
    fields_of,
    row_encoder,
    split_pair,
)
from map_reduce.writers.csv_cells import FormulaReporter, csv_row_formatter, protect_formula
from map_reduce.writers.unwritable import (
    CONVERT_HINT,
    ENCODING_ERRORS,
    unwritable_error,
    unwritable_item_error,
)
from map_reduce.writers.values import UNKNOWN, find_scalar_converter, json_encoder

_SINGLE_CELLS = split_pair(0, 0, JOB)[0]

_NUMBERS = frozenset((int, float, bool))

_WITHOUT_NAMES = SCALARS | {tuple, list}

_READS_NUL = sys.version_info >= (3, 11)


class _ShapedLine(str):
    """A CSV line that also records its columns.

    It is used for results other than a scalar key with a scalar value.
    """

    __slots__ = ("columns", "has_names")

    columns: tuple[ResultColumn, ...]
    has_names: bool


def _cell_encoder(*, raw: bool) -> Callable[..., list[str]]:
    """Return a function that converts the cells at the given positions to strings, in place.

    Nested values become JSON. The row's columns, if given, are named in the formula warning.

    Args:
        raw: do not escape strings that a spreadsheet might interpret as formulas.
    """
    to_json = json_encoder()
    find_converter = lru_cache(find_scalar_converter)
    report_formula = FormulaReporter().report

    def to_strings(
        cells: list[Any], positions: Sequence[int], columns: Sequence[ResultColumn] = ()
    ) -> list[str]:
        for at in positions:
            cell = cells[at]
            if type(cell) in _NUMBERS:
                cells[at] = f"{cell}"
                continue
            text = cell if type(cell) is str else find_converter(cell.__class__)(cell)
            if isinstance(text, str):
                cells[at] = text if raw else protect_formula(text, cell)
                if cells[at] is not text:
                    report_formula(text, columns[at][1] if columns else "")
            elif text is UNKNOWN:
                cells[at] = to_json(cell)
            else:
                cells[at] = "" if text is None else str(text)
        if not _READS_NUL:
            _reject_nul(cells)
        return cells

    return to_strings


def _reject_nul(texts: list[str]) -> None:
    if "\0" in "".join(texts):
        raise ValueError("before Python 3.11, a cell cannot contain a NUL character")


def csv_result_encoder(*, raw: bool, separator: str = ",") -> Callable[[Any, Any], str]:
    """Return a function that encodes a job result as a CSV row.

    For ``raw``, see :func:`_cell_encoder`.
    """
    format_row, to_strings = csv_row_formatter(separator=separator), _cell_encoder(raw=raw)

    def encode(key: Any, value: Any) -> str:
        try:
            if type(key) in SCALARS and type(value) in SCALARS and value is not None:
                return format_row(to_strings([key, value], (0, 1)))
            columns, cells = split_pair(key, value, JOB)
            line = _ShapedLine(format_row(to_strings(cells, range(len(cells)), columns)))
        except ENCODING_ERRORS as error:
            raise unwritable_error("a CSV row", key, value, str(error)) from error
        # Do not record a column for a None value, because None fits any value columns.
        line.columns = columns[:-1] if value is None else columns
        line.has_names = _needs_header(value) or _needs_header(key)
        return line

    return encode


def _needs_header(value: Any) -> bool:
    """Return whether a value has named fields that require a CSV header.

    Named tuples do not. Like other tuples, they are saved without a header, and programs rely on
    that.
    """
    if type(value) in _WITHOUT_NAMES or isinstance(value, tuple):
        return False
    return fields_of(value) is not None


def csv_item_encoder(*, raw: bool) -> Callable[[Any], ResultRow]:
    """Return a function that converts a pipeline item to its columns and CSV cell strings.

    For ``raw``, see :func:`_cell_encoder`.
    """
    to_strings = _cell_encoder(raw=raw)

    def convert(item: Any, row: ResultRow, positions: Sequence[int]) -> ResultRow:
        columns, cells = row
        try:
            if not _READS_NUL:
                _reject_nul([name for _, name in columns])
            return columns, to_strings(cells, positions, columns)
        except ENCODING_ERRORS as error:
            raise unwritable_item_error("a CSV row", item, str(error), CONVERT_HINT) from error

    return row_encoder(convert, compiled.encode_csv_row if compiled and _READS_NUL else None)


class FileColumns:
    """A run-length encoded record of which columns each row of a CSV file has.

    Attributes:
        has_names: whether the key or value of any added row was a dict or a dataclass.

    Args:
        runs: a flat list that alternates between an index into ``layouts`` and the number of
            consecutive rows with that layout.
    """

    def __init__(
        self, layouts: Iterable[tuple[ResultColumn, ...]] = (), runs: list[int] | None = None
    ) -> None:
        self.has_names = False
        self._numbers = {layout: number for number, layout in enumerate(layouts)}
        self._runs = runs or array("I")

    @property
    def layouts(self) -> list[tuple[ResultColumn, ...]]:
        """The distinct column layouts, in order of first appearance."""
        return [*self._numbers]

    def add(self, lines: Sequence[str]) -> None:
        """Record the columns of more lines, which must come from :func:`csv_result_encoder`."""
        self.has_names |= any(map(getattr, lines, repeat("has_names"), repeat(False)))
        for layout, rows in groupby(map(getattr, lines, repeat("columns"), repeat(_SINGLE_CELLS))):
            self._runs.extend((self._numbers.setdefault(layout, len(self._numbers)), len([*rows])))

    def runs(self) -> Iterator[tuple[int, int]]:
        """Iterate over the runs of rows, as pairs of an index into ``layouts`` and a row count."""
        return zip(self._runs[::2], self._runs[1::2], strict=True)

    def find_common_layout(self) -> tuple[ResultColumn, ...]:
        """Return the widest layout if every other layout is a prefix of it, and otherwise ()."""
        widest = max(self.layouts, key=len, default=())
        return widest if all(widest[: len(other)] == other for other in self.layouts) else ()

    def encode(self) -> bytes:
        """Serialize the layouts and runs as one line of JSON."""
        return json.dumps([self.layouts, [*self._runs]]).encode() + b"\n"

    @classmethod
    def decode(cls, line: bytes) -> FileColumns:
        """Deserialize a line that :meth:`encode` produced."""
        layouts, runs = json.loads(line)
        return cls([tuple(map(tuple, layout)) for layout in layouts], runs)
