"""Checks that the first rows of a CSV file or a sheet are column names and then data.

The readers call these functions for every file, with its cells as strings.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from itertools import pairwise, zip_longest
from typing import NamedTuple

from map_reduce.errors import InputUnreadableError, ambiguous_input, shortened
from map_reduce.messages.splits import Rows
from map_reduce.util.written_numbers import UNKNOWN_VALUE

ROWS_COMPARED = 10

NUMBERED_COLUMNS_MIN = 3
"""Minimum length of a sequence such as 1, 2, 3 that is accepted as column names."""

_is_number = re.compile(r"(?i)\W{0,3}\d[\d.,'\s]*(e[+-]?\d+)?\s*\W?").fullmatch
_is_number_or_date = re.compile(r"\W{0,3}\d[-+\d.,:/ TZeE]*\W?").fullmatch
_is_year = re.compile(r"(19|20)\d\d").fullmatch
_is_unit = re.compile(r"(?!\W*\d).{1,20}").fullmatch
_is_unit_label = re.compile(r"(?i)units?:?|[(\[].*[)\]]").fullmatch
_is_unknown = re.compile(UNKNOWN_VALUE).fullmatch
_digit_pattern = partial(re.compile(r"\d+").sub, "0")


class TableStart(NamedTuple):
    """The header and the first rows of a table.

    Attributes:
        names: the column names as they are written in the file, or as the user has passed them.
        header_number: the zero-based line of the header, if the names are from the file.
        rows: the first non-empty rows below the header, each with one cell per name.
        number: the zero-based line of the first of these rows.
        source: describes the file or sheet, for messages.
        wanted: the user's arguments.
    """

    names: Sequence[str]
    header_number: int
    rows: list[list[str]]
    number: int
    source: str
    wanted: Rows


def check_first_rows(table: TableStart, columns: Sequence[str]) -> None:
    """Check that the header is not data, and that the row below it is.

    Raises:
        InputUnreadableError: either row can be read in two ways, and no argument decides.
    """
    if not table.rows:
        return
    wanted = table.wanted
    is_csv = wanted.kind == "csv"
    unit, reader = ("line", "Csv") if is_csv else ("row", "Excel")
    names = [name.strip() for name in table.names]
    first, *others = table.rows[: 1 + ROWS_COMPARED]

    def skipping(lines: int) -> str:
        given = shortened(repr([*columns]), 300)
        return (
            f"{reader}(…, header={given}, skip_lines={lines}) or --header NAMES "
            f"--skip-lines {lines}"
        )

    def confirming(lines: int) -> str:
        if table.header_number or wanted.columns:
            return skipping(lines)
        return f"{reader}(…, skip_lines=0) or --skip-lines 0"

    where = f"{unit} {table.number + 1} of {table.source}"
    shown = repr(shortened(", ".join(filter(None, first))))
    if wanted.columns and [cell.strip().casefold() for cell in first] == [
        *map(str.casefold, names)
    ]:
        raise ambiguous_input(
            f"{where} repeats the names in header=: {shown}. To skip it, pass "
            f"{skipping(table.number + 1)}. If it is data, give the columns other names"
        )
    is_placed = wanted.confirms("skip_lines")
    # skip_lines= confirms where the data starts, unless it may only serve to skip a title.
    if is_placed and (wanted.columns or not wanted.skip):
        return
    if not wanted.columns and _is_data(names, table.rows[:ROWS_COMPARED]):
        raise ambiguous_input(
            f"the column names in {unit} {table.header_number + 1} of {table.source} seem to be "
            f"data: {shortened(', '.join(names))!r}. If they are, name the columns with "
            f"{reader}(…, header=[…]) or --header NAMES{', or pass header=False' * is_csv}. If "
            f"they are names, pass {confirming(table.number)}"
        )
    if "" in names and not is_placed and _has_names(first, others):
        raise ambiguous_input(
            f"{where} seems to name the columns, below group names: {shown}. If it does, pass "
            f"{reader}(…, skip_lines={table.number}) or --skip-lines {table.number}. If it is "
            f"data, pass skip_lines={table.header_number}"
        )
    if _has_units(first, others):
        raise ambiguous_input(
            f"{where} seems to contain units or names, not data: {shown}. To skip it, pass "
            f"{skipping(table.number + 1)}. If it is data, pass {confirming(table.number)}. "
            f"{advise_separate_inputs(reader)}"
        )


def advise_separate_inputs(reader: str) -> str:
    return (
        "The argument applies to every file, so read the files without such a row with another "
        f"{reader}(…), and combine both with concat"
    )


def names_may_recur(header: list[str], text: str) -> bool:
    """Return False if unparsed rows rule out :func:`header_could_be_data`, as they usually do."""
    words = [name for name in header if not _is_number_or_date(name)]
    return not words or any(name in text for name in words)


def header_could_be_data(header: list[str], rows: list[list[str]]) -> bool:
    """Return whether a later row that equals the header could be data.

    Concatenated exports repeat their header, so the readers skip such rows. But the names can be
    valid values too, like the 0 and 1 that pandas writes. That requires each name to have its
    column's type, and either all names to be numbers, or one of the others to occur in its column.
    """
    others = (row[: len(header)] for row in rows if row != header)
    columns = [*zip_longest(header, *others, fillvalue="")]
    words = [column for column in columns if not _is_number_or_date(column[0])]
    # In a single column, every recurrence of the name is one of the skipped rows.
    if words and len(header) > 1 and not any(name and name in cells for name, *cells in words):
        return False
    for name, *cells in columns:
        values = [*filter(None, cells)]
        numbers = [*filter(_is_number_or_date, values)]
        if values and bool(_is_number_or_date(name)) != (2 * len(numbers) > len(values)):
            return False
    return True


def repeated_header_error(header: Sequence[str], where: str, reader: str) -> InputUnreadableError:
    """Return the error for a row that equals a header for which :func:`header_could_be_data`."""
    return ambiguous_input(
        f"{where} equals the header, but could be data. To keep such rows, give the columns other "
        f"names: pass {reader}(…, header=[…], skip_lines=N) or --header NAMES --skip-lines N, "
        "where N is the number of lines above the data. To skip such rows, pass the file's "
        f"own names, header={shortened(repr([*header]), 300)}, and skip only the lines above them"
    )


def _is_data(names: Sequence[str], rows: list[list[str]]) -> bool:
    """Return whether the names look like the numbers below them.

    Years, and sequences with equal steps such as 38, 40, 42, are accepted as names.
    """
    numbers = [*filter(_is_number_or_date, names)]
    if not numbers:
        return False
    if names == [*map(str, range(len(names)))]:
        return False
    if NUMBERED_COLUMNS_MIN <= len(numbers) < len(names) and all(map(str.isdecimal, numbers)):
        first, *steps = (later - earlier for earlier, later in pairwise(map(int, numbers)))
        if first > 0 and {*steps} == {first}:
            return False
    numeric = [
        (name, cells)
        for name, *cells in zip(names, *rows, strict=True)
        if any(cells) and all(map(_is_number_or_date, filter(None, cells)))
    ]
    return any(name for name, _ in numeric) and all(
        not _is_year(name) and any(_are_alike(name, cell) for cell in cells)
        for name, cells in numeric
    )


def _are_alike(name: str, cell: str) -> bool:
    """Return whether two numbers have the same notation, and a similar length."""
    return _digit_pattern(name) == _digit_pattern(cell) and len(name) <= 2 * len(cell) + 1


def _find_numeric_columns(rows: list[list[str]]) -> list[bool]:
    """Return, for each column, whether it contains numbers and nothing else but empty cells."""
    return [
        any(cells) and all(map(_is_number, filter(None, cells)))
        for cells in zip(*rows, strict=True)
    ]


def _has_names(first: list[str], others: list[list[str]]) -> bool:
    """Return whether ``first`` looks like a header: all words, above a numeric column."""
    has_values = any(_is_number(cell) or _is_unknown(cell) for cell in first)
    return not has_values and any(_find_numeric_columns(others))


def _has_units(first: list[str], others: list[list[str]]) -> bool:
    """Return whether ``first`` looks like a row of units, with words in the numeric columns."""
    if len(others) < 2 or not all(map(_is_unit, filter(None, first))):
        return False
    cells = [*zip(first, _find_numeric_columns(others), strict=True)]
    units = {cell for cell, is_numeric in cells if is_numeric and not _is_unknown(cell)}
    labels = [cell for cell, is_numeric in cells if not is_numeric and cell.strip(" -")]
    # A row of data can have a name, and words for its missing numbers, as in Bob,absent,exempt.
    return bool(units) and all(map(_is_unit_label, labels))
