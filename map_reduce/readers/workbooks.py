"""Reads the cells of a sheet of an Excel workbook, with the optional package openpyxl."""

from __future__ import annotations

import datetime
import io
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any

from map_reduce.errors import InputUnreadableError, MapReduceError, did_you_mean

_OLD_OFFICE_MAGIC = b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1"

_EXACT_INT_MAX = 1 << 53

_BATCH_ROWS = 256

_COVER_ROWS_MAX = 5
"""A sheet with so few rows, of one cell each, is taken for a cover."""


class Sheet:
    """One sheet of the workbook with these bytes.

    Args:
        wanted: its name, "/" and its position, or "" for the first visible one with a table.

    Attributes:
        name: its name.
        others: the names of the other visible sheets.

    Raises:
        InputUnreadableError: the file is no workbook or has no such sheet, or openpyxl is missing.
    """

    def __init__(self, data: bytes, path: str, wanted: str) -> None:
        _check_is_workbook(data, path)
        self._data = data
        self._path = path
        self._formulas: Iterator[tuple[int, Any]] | None = None
        self._formula_row: tuple[int, Any] = (-1, ())
        with _reporting_damage(path):
            sheets = self._open(data_only=True).worksheets
            visible = [sheet for sheet in sheets if sheet.sheet_state == "visible"] or sheets
            self._sheet = _find_sheet(sheets, wanted, path) if wanted else _choose_sheet(visible)
        self.name: str = self._sheet.title
        self.others: list[str] = [sheet.title for sheet in visible if sheet is not self._sheet]

    def rows(self) -> Iterator[list[Any]]:
        """Yield the values of all rows from the first on, each up to its last filled cell."""
        rows = enumerate(_iterate_rows(self._sheet))
        while True:
            with _reporting_damage(self._path):
                batch = [self._values(*row) for row in islice(rows, _BATCH_ROWS)]
            if not batch:
                return
            yield from batch

    def _open(self, *, data_only: bool) -> Any:
        try:
            import openpyxl
        except ImportError as error:
            raise InputUnreadableError(
                f"to read Excel files, run pip install openpyxl on every node ({error})"
            ) from error
        source = io.BytesIO(self._data)
        return openpyxl.load_workbook(source, read_only=True, data_only=data_only, keep_links=False)

    def _values(self, number: int, cells: Any) -> list[Any]:
        values = [
            self._unsaved_formula(number, cell) if cell.value is None else _to_python(cell)
            for cell in cells
        ]
        while values and values[-1] is None:
            values.pop()
        return values

    def _unsaved_formula(self, number: int, cell: Any) -> str | None:
        """Return the text of a formula that no spreadsheet has calculated, so that it does not pass
        for an empty cell. Only a second reader of the sheet shows formulas."""
        if cell.data_type != "n" or not hasattr(cell, "column"):
            return None
        if self._formulas is None:
            self._formulas = enumerate(_iterate_rows(self._open(data_only=False)[self.name]))
        while self._formula_row[0] < number:
            self._formula_row = next(self._formulas)
        formula = self._formula_row[1][cell.column - 1].value
        return None if formula is None else str(getattr(formula, "text", formula))


def _check_is_workbook(data: bytes, path: str) -> None:
    if data.startswith(_OLD_OFFICE_MAGIC):
        raise InputUnreadableError(
            f"{path!r} is an old Excel file (.xls), or has a password; open it in a spreadsheet, "
            "and save it as .xlsx without a password"
        )
    if not data.startswith(b"PK"):
        raise InputUnreadableError(
            f"{path!r} is not an Excel workbook: it begins with {data[:20]!r}. If it is text, pass "
            "Csv(…) or --input-format csv; if it is compressed, unpack it"
        )


@contextmanager
def _reporting_damage(path: str) -> Iterator[None]:
    try:
        with warnings.catch_warnings():  # of styles and other parts that are not needed
            warnings.filterwarnings("ignore", module="openpyxl")
            yield
    except (MapReduceError, MemoryError):
        raise
    except Exception as error:  # openpyxl passes on the errors of zipfile, XML and its own checks
        raise InputUnreadableError(
            f"{path!r} is damaged, or not an Excel workbook ({type(error).__name__}: {error}); "
            "open it in a spreadsheet, and save it as .xlsx"
        ) from error


def _find_sheet(sheets: list[Any], wanted: str, path: str) -> Any:
    names = [sheet.title for sheet in sheets]
    if wanted.startswith("/"):
        if int(wanted[1:]) < len(sheets):
            return sheets[int(wanted[1:])]
        problem = f"no sheet at position {wanted[1:]} (counted from 0)"
    elif wanted in names:
        return sheets[names.index(wanted)]
    else:
        for sheet in sheets:
            if sheet.title.strip().casefold() == wanted.strip().casefold():
                return sheet
        problem = f"no sheet {wanted!r}{did_you_mean(wanted, names)}"
    raise InputUnreadableError(f"{path!r} has {problem}; it has {', '.join(map(repr, names))}")


def _iterate_rows(sheet: Any) -> Iterator[Any]:
    sheet.reset_dimensions()  # some programs declare fewer rows than they write
    return iter(sheet.iter_rows())


def _choose_sheet(sheets: list[Any]) -> Any:
    """Return the first sheet with a table; else the first with any cells."""
    with_cells = []
    for sheet in sheets if len(sheets) > 1 else ():
        counts = (sum(cell.value is not None for cell in row) for row in _iterate_rows(sheet))
        widths = [*islice(filter(None, counts), _COVER_ROWS_MAX + 1)]
        if len(widths) > _COVER_ROWS_MAX or max(widths, default=0) > 1:
            return sheet
        if widths:
            with_cells.append(sheet)
    return (with_cells or sheets)[0]


def _to_python(cell: Any) -> Any:
    """Excel has one type for all numbers, and one for dates and times."""
    value = cell.value
    if type(value) is float and value.is_integer() and abs(value) <= _EXACT_INT_MAX:
        return int(value)
    if type(value) is datetime.datetime and value.time() == datetime.time():
        from openpyxl.styles.numbers import is_datetime

        return value.date() if is_datetime(cell.number_format.lower()) == "date" else value
    return None if value == "" else value
