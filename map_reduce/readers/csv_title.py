"""Finds the row of names in CSV that begins with a title or with comments.

A line is taken for a title only if it cannot well be the names of the table below it, and if a
later row can. In all other cases the first row names the columns.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from map_reduce.readers.csv_dialect import csv_reader
from map_reduce.readers.csv_separator import FIT_SHARE_MIN, SEPARATORS

TITLE_ROWS_MAX = 100

ROWS_COMPARED = 20

_FIGURE = re.compile(r"\W{0,3}\d[-+\d.,:/'\sTZeE]*\W{0,2}")
_YEAR = re.compile(r"(19|20)\d\d")


class _Row(NamedTuple):
    """A row that is not empty. ``cells`` lacks the empty ones at its end; ``width`` counts them."""

    line: int
    cells: list[str]
    width: int
    follows_gap: bool

    @property
    def is_comment(self) -> bool:
        return self.cells[0].startswith(("#", "//"))

    @property
    def is_prose(self) -> bool:
        """Whether a space follows each separator, as in a sentence."""
        return len(self.cells) > 1 and all(cell.startswith(" ") for cell in self.cells[1:])


def count_title_lines(sample: Sequence[str], separator: str, quoted: bool) -> int:
    """Return how many of these lines stand above the names. ``separator`` is "" if unknown."""
    tables = [_parse(sample, sign, quoted) for sign in ([separator] if separator else SEPARATORS)]
    # If a separator divides all lines alike, it is the one, and no other can make a title.
    regular = [rows for rows in tables if _is_regular(rows[:ROWS_COMPARED])]
    if regular:
        return min(map(_find_names, regular))
    return min(filter(None, map(_find_names, tables)), default=0)


def _parse(sample: Sequence[str], separator: str, quoted: bool) -> list[_Row]:
    reader = csv_reader(sample, separator, quoted=quoted)
    rows: list[_Row] = []
    line, follows_gap = 0, False
    with suppress(csv.Error):  # the job reports the damaged row; those before it are the sample
        for cells in islice(reader, TITLE_ROWS_MAX + ROWS_COMPARED):
            width = len(cells)
            while cells and not cells[-1].strip():
                cells.pop()
            if cells:
                rows.append(_Row(line, cells, width, follows_gap))
            line, follows_gap = reader.line_num, not cells
    return rows


def _is_regular(rows: list[_Row]) -> bool:
    return bool(rows) and all(row.width == rows[0].width > 1 for row in rows)


def _find_names(rows: list[_Row]) -> int:
    """Return the line of the first row that can name the columns below a title, or 0."""
    for index, names in enumerate(rows[1:TITLE_ROWS_MAX], 1):
        below = rows[index + 1 : index + 1 + ROWS_COMPARED]
        if not _can_name(names, below):
            continue
        stands_out = _stands_out(names, below)
        if all(_is_title(row, names, stands_out) for row in rows[:index]):
            return names.line
    return 0


def _can_name(names: _Row, below: list[_Row]) -> bool:
    cells = [cell.strip() for cell in names.cells]
    if len(cells) < 2 or not below or not all(cells[1:]) or below[0].is_comment:
        return False
    if any(_FIGURE.fullmatch(cell) and not _YEAR.fullmatch(cell) for cell in cells):
        return False
    fitting = [row.width > 1 and len(row.cells) <= len(cells) for row in below]
    is_complete = any(row.width >= len(cells) for row in below)
    return is_complete and fitting[0] and sum(fitting) >= FIT_SHARE_MIN * (len(below) - 1)


def _stands_out(names: _Row, below: list[_Row]) -> bool:
    """Whether the row has a word above a column of figures."""
    for index, name in enumerate(names.cells):
        cells = [cell for row in below for cell in row.cells[index : index + 1] if cell.strip()]
        figures = sum(_FIGURE.fullmatch(cell) is not None for cell in cells)
        if name.strip() and not _FIGURE.fullmatch(name) and 2 * figures > len(cells):
            return True
    return False


def _is_title(row: _Row, names: _Row, stands_out: bool) -> bool:
    if len(row.cells) == 1:  # it can also name the only column, whose cells have commas
        is_phrase = " " in row.cells[0].strip() and not names.is_prose
        return stands_out or row.is_comment or names.follows_gap or is_phrase
    is_remark = row.cells[0].startswith("# ") or (row.is_prose and not names.is_prose)
    if len(row.cells) < len(names.cells):
        is_set_off = names.follows_gap and bool(names.cells[0].strip())
        return stands_out or row.is_comment or is_set_off or is_remark
    is_label = row.cells[0].endswith(":") or any(
        _FIGURE.fullmatch(cell) and not _YEAR.fullmatch(cell) for cell in row.cells
    )
    if names.follows_gap and is_remark and not row.is_comment:
        return True
    return stands_out and (is_remark or (is_label and names.follows_gap))
