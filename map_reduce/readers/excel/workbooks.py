"""Opens an Excel workbook and selects the sheet to read."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import TYPE_CHECKING

from map_reduce.errors import (
    InputUnreadableError,
    MapReduceError,
    ambiguous_input,
    did_you_mean,
    shortened,
)
from map_reduce.readers.excel.cell_ranges import find_merged_cells, find_total_rows
from map_reduce.readers.excel.workbook_parts import WorkbookParts
from map_reduce.util import hints

if TYPE_CHECKING:
    from map_reduce.readers.excel.workbook_cells import NumberedRow, WorkbookCells

_OLD_OFFICE_MAGIC = b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1"

_COVER_ROWS_MAX = 5
"""Maximum number of single-cell rows for a sheet to be treated as a cover page."""

_NOTE_ROWS_MAX = 50
"""Maximum number of single-cell rows for a further sheet to be treated as notes."""


class Sheet:
    """One sheet of an in-memory workbook.

    Args:
        wanted: the sheet's name, "/" followed by its index, or "" for the only visible sheet that
            has data.

    Attributes:
        name: the sheet's name.
        others: the names of the other visible sheets.
        parts: the XML files in the workbook.
        merged, totals: the merged ranges, and the total rows of tables.

    Raises:
        InputUnreadableError: the file is not a workbook, exceeds a limit, has no such sheet or
            several with data, or openpyxl is not installed.
    """

    def __init__(self, data: bytes, path: str, wanted: str) -> None:
        _check_is_workbook(data, path)
        try:
            import openpyxl  # noqa: F401

            from map_reduce.readers.excel.workbook_cells import WorkbookCells
        except ImportError as error:
            raise InputUnreadableError(
                f"to read Excel files, {hints.install('openpyxl')} ({error})"
            ) from error
        self._path = path
        with _translating_errors(path):
            self.parts = WorkbookParts(data, path)
            self._cells = WorkbookCells(self.parts)
            sheets = self._cells.sheets
            names = {part: name for part, (name, _) in sheets.items()}
            visible = [part for part, (_, is_visible) in sheets.items() if is_visible] or [*sheets]
            if wanted:
                self._part = [*names][_find_sheet([*names.values()], wanted, path)]
            else:
                self._part = _choose_sheet(self._cells, visible)
                if others := _find_other_tables(self._cells, visible, self._part):
                    listed = ", ".join(repr(names[part]) for part in (self._part, *others))
                    raise ambiguous_input(
                        f"{path!r} has several sheets with data: {listed}. Choose one with "
                        f"Excel(…, sheet={names[self._part]!r}) or --sheet. To read several, read "
                        "each with its own Excel(…), and combine them with concat"
                    )
            self.merged = find_merged_cells(self.parts, self._part)
            self.totals = find_total_rows(self.parts, self._part)
        self.name = names[self._part]
        self.others = [names[part] for part in visible if part != self._part]

    def rows(self) -> Iterator[NumberedRow]:
        """Yield the sheet's non-empty rows."""
        with _translating_errors(self._path):
            yield from self._cells.rows(self._part)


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
def _translating_errors(path: str) -> Iterator[None]:
    try:
        yield
    except (MapReduceError, MemoryError):
        raise
    except Exception as error:
        # The error can come from zipfile, the XML parser, or the conversion of an invalid value.
        raise InputUnreadableError(
            f"{path!r} is damaged, or not an Excel workbook ({type(error).__name__}: "
            f"{shortened(str(error), 200)}); open it in a spreadsheet, and save it as .xlsx"
        ) from error


def _find_sheet(names: list[str], wanted: str, path: str) -> int:
    """Return the index of the sheet that ``wanted`` selects by name or position."""
    if wanted.startswith("/"):
        if int(wanted[1:]) < len(names):
            return int(wanted[1:])
        problem = f"no sheet at position {wanted[1:]} (counted from 0)"
    elif wanted in names:
        return names.index(wanted)
    else:
        for position, name in enumerate(names):
            if name.strip().casefold() == wanted.strip().casefold():
                return position
        problem = f"no sheet {wanted!r}{did_you_mean(wanted, names)}"
    raise InputUnreadableError(f"{path!r} has {problem}; it has {', '.join(map(repr, names))}")


def _choose_sheet(cells: WorkbookCells, sheets: list[str]) -> str:
    """Return the first sheet that contains a table, or else the first non-empty sheet."""
    with_cells = []
    for sheet in sheets if len(sheets) > 1 else ():
        widths = [len(row) for _, row in islice(cells.rows(sheet), _COVER_ROWS_MAX + 1)]
        if len(widths) > _COVER_ROWS_MAX or max(widths, default=0) > 1:
            return sheet
        if widths:
            with_cells.append(sheet)
    return (with_cells or sheets)[0]


def _find_other_tables(cells: WorkbookCells, sheets: list[str], chosen: str) -> list[str]:
    """Return the sheets besides ``chosen`` that have data, and not only a cover page or notes."""
    others = []
    for sheet in sheets:
        if sheet == chosen:
            continue
        rows = [row for _, row in islice(cells.rows(sheet), _NOTE_ROWS_MAX + 1)]
        is_table = len(rows) > _NOTE_ROWS_MAX or sum(len(row) > 1 for row in rows) > 1
        if is_table or (len(rows) > 1 and rows[0] == next(cells.rows(chosen))[1]):
            others.append(sheet)
    return others
