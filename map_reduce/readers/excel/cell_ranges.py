"""Applies what a sheet declares about ranges of cells: merged cells, and the totals of tables."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.readers.excel.workbook_parts import WorkbookParts

if TYPE_CHECKING:
    from map_reduce.readers.excel.workbook_cells import NumberedRow

_MERGED = re.compile(rb"""mergeCell\s+ref=["']([A-Z]{1,3}\d+:[A-Z]{1,3}\d+)["']""")


class CellRange(NamedTuple):
    """The zero-based rows and columns of a rectangle of cells."""

    rows: range
    columns: range


def _parse_range(reference: str) -> CellRange:
    # Imported lazily, because Sheet first checks that openpyxl is installed.
    from openpyxl.utils import range_boundaries

    left, top, right, bottom = range_boundaries(reference)
    return CellRange(range(top - 1, bottom), range(left - 1, right))


def find_merged_cells(parts: WorkbookParts, sheet: str) -> list[CellRange]:
    """Return the merged ranges of a sheet that span several rows.

    They are listed after all cells, so they need a separate pass.
    """
    ranges = (_parse_range(found.decode()) for found in parts.find_all(sheet, _MERGED))
    return [merged for merged in ranges if len(merged.rows) > 1]


def find_total_rows(parts: WorkbookParts, sheet: str) -> list[CellRange]:
    """Return the total rows of the sheet's tables."""
    tables = [part for kind, part in parts.get_relationships(sheet).values() if kind == "table"]
    totals = []
    for part in filter(parts.__contains__, tables):
        for _, tag, attributes, _ in parts.elements(part):
            if tag == "table" and (count := int(attributes.get("totalsRowCount", 0))):
                rows, columns = _parse_range(attributes["ref"])
                totals.append(CellRange(rows[-count:], columns))
    return totals


def fill_merged_cells(
    rows: Iterable[NumberedRow], merged: list[CellRange], first_column: int
) -> Iterator[NumberedRow]:
    """Repeat the value of each merged range in all of its rows.

    A number is repeated only in the table's first column, where it is a label such as a year.
    Elsewhere it is an amount, which a sum must count only once.
    """
    starts: dict[int, list[CellRange]] = {}
    for one in merged:
        starts.setdefault(one.rows.start, []).append(one)
    # Each column's merged value, and the row before which it ends.
    repeated: dict[int, tuple[Any, int]] = {}
    for number, row in rows:
        if repeated:
            repeated = {at: pair for at, pair in repeated.items() if number < pair[1]}
            row = {at: value for at, (value, _) in repeated.items()} | row
        for one in starts.get(number, ()):
            at = one.columns.start
            if at in row and (at == first_column or type(row[at]) not in (int, float)):
                repeated[at] = row[at], one.rows.stop
        yield number, row


def without_totals(rows: Iterable[NumberedRow], totals: list[CellRange]) -> Iterator[NumberedRow]:
    """Remove the cells of total rows. A row stays if it also has cells beside the table."""
    for number, row in rows:
        for total in totals:
            if number in total.rows:
                row = {at: cell for at, cell in row.items() if at not in total.columns}
        if row:
            yield number, row
