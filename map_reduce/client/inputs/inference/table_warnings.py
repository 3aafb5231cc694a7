"""Warns about rows in a table that do not seem to be data.

Tables that are meant for human readers often have such rows, for example units below the column
names or totals at the end. They would be mapped like any other row, so a sum would include the
total as well. Detection cannot be certain, so the job still runs, with a warning that explains how
to skip the row. The check is cheap, because it reads only the first and last rows of a few files.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from map_reduce.client.inputs.discovery.listing import stat_file
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.files.text_splits import TextBlock
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputError, shortened
from map_reduce.messages import FileText
from map_reduce.readers.storage import local
from map_reduce.readers.text import line_endings
from map_reduce.util.user_warnings import warn
from map_reduce.util.written_numbers import UNKNOWN_VALUE

FILES_MAX = 3
INSPECTED_BYTES = 1 << 14
ROWS_COMPARED = 10
WORKBOOK_BYTES_MAX = 256 << 10
SHEET_BYTES_MAX = 16 << 20
"""Maximum amount of a sheet to read. Finding its last row requires reading the entire sheet."""

_NAMES_WARNING_PREFIX = "the column names in"

# These patterns are compiled on first use, since few scripts read tables.
_is_number = partial(re.fullmatch, r"(?i)\W{0,3}\d[\d.,'\s]*(e[+-]?\d+)?\s*\W?")
_is_number_or_date = partial(re.fullmatch, r"[-+]?\d[-+\d.,:/ TZ]*")
_is_year = partial(re.fullmatch, r"(19|20)\d\d")
_is_unit = partial(re.fullmatch, r"(?!\W*\d).{1,20}")
_is_unknown = partial(re.fullmatch, UNKNOWN_VALUE)
_is_total = partial(
    re.fullmatch,
    r"(?i)(grand |sub-?)?totals?|total g[eé]n[eé]ral|sum|summe|gesamt(summe)?|somme|suma|totale"
    r"|totaal|итого|всего|合計|合计|总计|總計|합계",
)


def warn_of_non_data_rows(files: FileInput) -> None:
    """Warn about the first table row that is not data."""
    check = {"csv": _check_csv_rows, "workbook": _check_sheet_rows}.get(files.format.rows.kind)
    if check is None:
        return
    # Imported lazily, because few scripts read tables.
    from map_reduce.readers.repeated_headers import HEADER_LIKE_DATA

    for path in files.paths[:FILES_MAX]:
        if path in files.pipes or path in files.stored:
            continue
        # Ignore errors here, because the job reports them when it reads the entire file.
        with suppress(InputError, OSError):
            if text := check(path, files):
                # Tasks also warn about such names, if a row equals them.
                is_about_names = text.startswith(_NAMES_WARNING_PREFIX)
                warn(text, subject=HEADER_LIKE_DATA if is_about_names else "")
                return


def _check_csv_rows(path: str, files: FileInput) -> str:
    """Return a warning if a row of this CSV file does not seem to be data, or "" otherwise."""
    status = stat_file(path)
    size = status.st_size
    whole = FileText(path, 0, size, 0, size, status.st_mtime_ns, files.format)
    block = next(text_splits.read_split_blocks(whole, INSPECTED_BYTES), None)
    if block is None:
        return ""
    numbered = [(number, row) for number, row, *_ in block.records(INSPECTED_BYTES)]
    if len(numbered) < 3:
        return ""
    rows = [_row_values(row) for _, row in numbered]
    number = numbered[0][0]
    columns = block.format.rows.columns
    written = [name.strip() for name in (block.format.rows.header or columns)[: len(columns)]]
    where = f"line {number + 1} of {path!r}"
    hint = f"pass Csv(…, header={[*columns]!r}, skip_lines={number + 1})"
    if files.format.rows.columns and _casefold(rows[0]) == _casefold(written):
        return f"{where} repeats the column names; to skip it, {hint}"
    if not files.format.rows.columns and _is_data(written, rows[:ROWS_COMPARED]):
        return (
            f"{_NAMES_WARNING_PREFIX} {path!r} seem to be data: {shortened(', '.join(written))!r}. "
            "If the first row has no names, pass Csv(…, header=False), or a list of names as "
            "header. Otherwise that row and all equal rows are skipped"
        )
    others = rows[1 : 1 + ROWS_COMPARED]
    if "" in written and _looks_like_header_row(rows[0], others):
        shown = shortened(", ".join(rows[0]))
        return (
            f"{where} seems to name the columns, below group names: {shown!r}. To use these "
            f"names, pass Csv(…, skip_lines={number})"
        )
    if columns and _has_units(rows[0], others):
        shown = shortened(", ".join(filter(None, rows[0])))
        return f"{where} seems to contain units, not data: {shown!r}. To skip it, {hint}"
    if block.packed:
        return ""
    last = rows[-1] if block.start + len(block.data) >= size else _last_row(whole, block)
    return _check_total(last, columns, path)


def _check_sheet_rows(path: str, files: FileInput) -> str:
    """Return a warning if a small workbook ends with a row of totals, or "" otherwise."""
    with text_splits.open_input(path, files) as (_, whole, _):
        if whole.end > WORKBOOK_BYTES_MAX:
            return ""
    block = None
    for block in text_splits.read_split_blocks(whole, INSPECTED_BYTES):
        if block.start > SHEET_BYTES_MAX:
            return ""
    if block is None:
        return ""
    row = block.records(len(block.data))[-1][1]
    return _check_total(["" if cell is None else str(cell) for cell in row.values()], [*row], path)


def _check_total(last: list[str], columns: Sequence[str], path: str) -> str:
    """Return a warning if the last row seems to be the total of the others, or "" otherwise."""
    total = next((index for index, cell in enumerate(last) if _is_total(cell.strip(" :"))), None)
    if total is None or not any(map(_is_number, last)):
        return ""
    cell = f"row[{columns[total] if columns else total!r}]"
    return (
        f"the last row of {path!r} seems to be the total of the others: "
        f"{shortened(', '.join(last))!r}. To skip it, return [] from map where "
        f"{cell} == {last[total]!r}"
    )


def _row_values(row: Any) -> list[str]:
    return [*row.values()] if isinstance(row, dict) else row


def _casefold(cells: Sequence[str]) -> list[str]:
    return [cell.strip().casefold() for cell in cells]


def _numeric_columns(rows: list[list[str]]) -> list[bool]:
    """Return, for each column, whether it contains numbers and nothing else but empty cells."""
    return [
        any(cells) and all(not cell or _is_number(cell) for cell in cells)
        for cells in zip(*rows, strict=False)
    ]


def _is_data(names: Sequence[str], rows: list[list[str]]) -> bool:
    """Return whether the column names look like the numbers in the rows below them.

    Years and the sequence 0, 1, 2… are accepted as column names.
    """
    if not any(names) or [*names] == [str(number) for number in range(len(names))]:
        return False
    alike = [
        not _is_year(name) and _digit_pattern(name) in map(_digit_pattern, cells)
        for name, *cells in zip(names, *rows, strict=False)
        if all(map(_is_number_or_date, filter(None, cells)))
    ]
    return bool(alike) and all(alike)


def _digit_pattern(cell: str) -> str:
    return re.sub(r"\d+", "0", cell)


def _looks_like_header_row(first: list[str], others: list[list[str]]) -> bool:
    """Return whether ``first`` looks like a header: all text, above at least one numeric column."""
    return all(first) and not any(map(_is_number, first)) and any(_numeric_columns(others))


def _has_units(first: list[str], others: list[list[str]]) -> bool:
    """Return whether ``first`` looks like a row of units, with words only in numeric columns."""
    numeric = _numeric_columns(others)
    words = [cell for cell, is_number in zip(first, numeric, strict=True) if is_number and cell]
    others_empty = not any(
        cell.strip(" -") for cell, is_number in zip(first, numeric, strict=True) if not is_number
    )
    return others_empty and not all(map(_is_unknown, words)) and all(map(_is_unit, words))


def _last_row(whole: FileText, block: TextBlock) -> list[str]:
    """Return the last row of a file that is longer than its first ``block``."""
    start = whole.end - INSPECTED_BYTES
    # Align the offset, because a character is up to four bytes wide.
    start -= start % 4
    with local.open_file(whole.path) as file:
        data = file.read_at(start, INSPECTED_BYTES + 4)
    skipped = line_endings.line_ends(block.format).first(data)
    tail = text_splits.TextBlock(data[skipped:], whole.path, start + skipped, 1, block.format)
    rows = tail.records(len(data))
    return _row_values(rows[-1][1]) if rows else []
