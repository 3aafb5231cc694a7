"""Assigns column names to results, and formats them as an aligned table, TSV or CSV."""

from __future__ import annotations

import pickle
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from numbers import Number
from typing import Any

from map_reduce.errors import shown
from map_reduce.util.column_names import AnySpellingRow, find_name
from map_reduce.util.native import kinds_of
from map_reduce.util.user_warnings import no_warnings
from map_reduce.writers.aligned import TableColumn, cell_text, join_aligned, readable_text
from map_reduce.writers.columns import (
    JOB_TABLE,
    ResultColumn,
    ResultRow,
    distinct_names,
    fields_of,
    split,
)
from map_reduce.writers.csv_cells import protect_formula
from map_reduce.writers.formats import look_up_format

TABLE_STYLES = ("table", "tsv", "tsv-raw", "csv", "csv-raw")
ROWS_PER_BATCH = 1 << 12
MEMORY_BYTES_MAX = 1 << 24

_TSV_ESCAPES = str.maketrans({"\t": "\\t", "\n": "\\n", "\r": "\\r", "\\": "\\\\"})


@dataclass(frozen=True)
class Layout:
    """The columns of the results, as derived from the command line.

    Attributes:
        names: the names of the key's columns, or of all columns if the results are not pairs.
        value_names: the names of the value's columns, or None if the results are not pairs.
        is_flat: whether each column is a separate field even if the output is piped.
    """

    names: tuple[str, ...] = ()
    value_names: tuple[str, ...] | None = ("value",)
    is_flat: bool = False

    def to_row(self, item: Any) -> dict[str, Any]:
        """Convert a result to a dict that maps column names to cells."""
        if self.value_names is None:
            columns, cells = _split_into_named_cells(item, "column", "column", self.names)
        else:
            key, value = item
            columns, cells = _split_into_named_cells(key, "key", "key", self.names)
            more = _split_into_named_cells(value, "value", self.value_names[0], self.value_names)
            columns, cells = columns + more[0], cells + more[1]
        return dict(zip(_names(columns), cells, strict=True))

    def to_line(self, item: Any) -> str:
        """Format a result as one line of output.

        A record is printed unchanged, a row as JSON, and anything else as tab-separated cells.
        """
        if self.value_names is None and not isinstance(item, tuple):
            return cell_text(item)
        # Naming the cells would take most of the time, and plain fields need no names.
        if self.value_names is None and type(item) is tuple and kinds_of(item) == {str}:
            return escape_newlines("\t".join(item))
        return "\t".join(escape_newlines(cell_text(cell)) for cell in self.to_row(item).values())

    def without_empty_key(self, item: Any) -> Any:
        """Strip the empty key from a total. Any other result is returned unchanged."""
        is_total = self.value_names is not None and type(item[0]) is tuple and not item[0]
        return item[1] if is_total else item

    def converter(self, format: str) -> Callable[[Any], Any]:
        """Return the function that converts a result into an item to save in the given format."""
        row = look_up_format(format)
        if row.kind != "text":
            return self.to_row
        return self.to_line if row.takes_only_lines else self.without_empty_key

    def header(self) -> list[str]:
        """Return the column names to use if there are no results."""
        columns = _named_columns("key", self.names) + _named_columns(
            "value", self.value_names or ()
        )
        return _names(columns)


def _split_into_named_cells(value: Any, side: str, name: str, names: tuple[str, ...]) -> ResultRow:
    """Split a value into columns and cells.

    A value without named fields uses ``names`` if there is exactly one name per cell.
    """
    if (fields := fields_of(value)) is None:
        cells = _flatten(value)
    else:
        # Unlike a file, a printed table accepts fields whose names look equal, such as 1 and "1".
        names = tuple(map(str, fields))
        cells = [*fields.values()]
    if len(cells) == len(names):
        return _named_columns(side, names), cells
    return split(cells[0] if len(cells) == 1 else tuple(cells), side, name)


@lru_cache
def _named_columns(side: str, names: tuple[str, ...]) -> tuple[ResultColumn, ...]:
    return tuple((side, name) for name in names)


@lru_cache
def _names(columns: tuple[ResultColumn, ...]) -> list[str]:
    return distinct_names(columns, JOB_TABLE)


def _flatten(value: Any) -> list[Any]:
    if isinstance(value, tuple):
        return [cell for part in value for cell in _flatten(part)]
    return [value]


def escape_newlines(text: str) -> str:
    """Escape the line breaks in a string."""
    return text.replace("\n", "\\n").replace("\r", "\\r")


def format_table(items: Iterable[Any], layout: Layout, style: str) -> Iterator[str]:
    """Yield the header and one line per item, in one of the :data:`TABLE_STYLES`.

    Even the last item can add or widen a column, so the rows are buffered in a temporary file.
    """
    formulas = _FormulaGuard(style)
    is_guarded = style in ("csv", "tsv")
    to_text = formulas.protect if is_guarded else readable_text if style == "table" else cell_text
    cells = map(layout.to_row, _unify_column_names(items))
    rows = ({name: to_text(cell) for name, cell in row.items()} for row in cells)
    columns: dict[str, TableColumn] = {}
    with tempfile.SpooledTemporaryFile(MEMORY_BYTES_MAX) as waiting:
        while batch := list(islice(rows, ROWS_PER_BATCH)):
            pickle.dump(batch, waiting)
            for name in dict.fromkeys(name for row in batch for name in row):
                column = columns.setdefault(name, TableColumn(name))
                if style == "table":
                    column.fit([row.get(name, "") for row in batch])
        columns = columns or {name: TableColumn(name) for name in layout.header()}
        header, join = _start_table(columns, style)
        if is_guarded:
            formulas.report(columns)
        if columns:
            yield header
        end = waiting.tell()
        waiting.seek(0)
        while waiting.tell() < end:
            for row in pickle.load(waiting):
                yield join([row.get(name, "") for name in columns])


def _unify_column_names(items: Iterable[Any]) -> Iterator[Any]:
    """Yield the items, renaming each column to the first spelling in which its name occurred."""
    known: dict[str, None] = {}
    for item in items:
        if type(item) is AnySpellingRow and not item.keys() <= known.keys():
            names = [find_name(name, known) or name for name in item]
            if len({*names}) == len(item):
                item = dict(zip(names, item.values(), strict=True))
            known |= dict.fromkeys(item)
        yield item


def _start_table(
    columns: dict[str, TableColumn], style: str
) -> tuple[str, Callable[[list[str]], str]]:
    """Return the header, and the function that joins the cells of a row."""
    if style.startswith("csv"):
        # This is imported lazily, because few runs print CSV.
        from map_reduce.execution.outputs.csv_files import prepare_csv

        # _FormulaGuard reports the changed names together with the cells.
        with no_warnings():
            header, format_row = prepare_csv([*columns], style)
        return header[:-1], lambda texts: format_row(texts or [""])[:-1]

    def join(texts: Iterable[str]) -> str:
        if style != "table":
            return "\t".join(text.translate(_TSV_ESCAPES) for text in texts)
        return join_aligned(columns.values(), texts)

    if style == "tsv":
        return join(protect_formula(name, name) for name in columns), join
    return join(map(readable_text, columns) if style == "table" else columns), join


class _FormulaGuard:
    """Escapes cells that a spreadsheet would execute as formulas, and reports them to the user."""

    def __init__(self, style: str) -> None:
        self._style = style
        self._count = 0
        self._first = ""

    def protect(self, cell: Any) -> str:
        if isinstance(cell, Number):
            return str(cell)
        text = cell_text(cell)
        if (protected := protect_formula(text, cell)) != text:
            self._count += 1
            self._first = self._first or text
        return protected

    def report(self, names: Iterable[str]) -> None:
        """Print the number of escaped cells to standard error, including those in the header."""
        for name in names:
            self.protect(name)
        if self._count:
            print(
                f"map-reduce: --{self._style} changed {self._count:,} of the cells: text that a "
                f"spreadsheet would run as a formula, such as {shown(self._first)}, has a leading "
                f"apostrophe. For the unchanged text, add --format {self._style}-raw",
                file=sys.stderr,
            )
