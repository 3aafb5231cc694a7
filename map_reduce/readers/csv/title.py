"""Finds the header row in a CSV file that starts with a title or comments.

The first row is the header, unless all of the following hold:

- A later row could be the header: it contains words that do not recur in their columns.
- The rows above that row are not the start of a table that gains columns later. If they look like a
  table, they must be a heading, or a separate block of settings or totals. The user has to
  confirm a block that has its own header.
- Each row above is either too short to be the header, or is a remark that is set apart from a table
  with names above numeric columns.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import groupby, islice
from typing import NamedTuple

from map_reduce.readers.csv.dialect import csv_reader
from map_reduce.readers.csv.separator import FIT_RATIO_MIN, SEPARATORS
from map_reduce.util.written_numbers import UNKNOWN_VALUE

TITLE_ROWS_MAX = 100

ROWS_COMPARED = 20

HEADING_LINES_MAX = 3
"""Maximum number of lines in a heading. More lines of plain text could be a one-column table."""

_NUMERIC = re.compile(r"(?!(19|20)\d\d$)\W{0,3}\d[-+\d.,:/'\sTZeE]*\W{0,2}")
"""Matches a number, date or time. Years are excluded, because they can be column names."""

_YEAR = re.compile(r"\b(19|20)\d\d\b")

_LABEL = re.compile(r"[^\W\d][^:=]*(:$|: |=)")


class Title(NamedTuple):
    """The result of title detection.

    Attributes:
        lines: the number of lines above the header.
        other_lines: an alternative value for ``lines`` if the result is ambiguous.
        is_preamble: whether the lines above the header look like a table themselves.
    """

    lines: int = 0
    other_lines: int | None = None
    is_preamble: bool = False


class _Row(NamedTuple):
    """A non-empty row. ``cells`` omits trailing empty cells, whereas ``width`` counts them."""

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

    @property
    def is_phrase(self) -> bool:
        return " " in self.cells[0].strip()

    @property
    def is_label(self) -> bool:
        """Whether the row starts with a label, as in ``Date: today``."""
        return _LABEL.match(self.cells[0]) is not None

    @property
    def is_comment_or_label(self) -> bool:
        return self.is_comment or self.is_label

    @property
    def has_year(self) -> bool:
        return any(map(_YEAR.search, self.cells))

    @property
    def figures(self) -> list[bool]:
        """For each cell, whether it is a number, date or time."""
        return [bool(_NUMERIC.fullmatch(cell.strip())) for cell in self.cells]

    @property
    def has_number(self) -> bool:
        return any(_NUMERIC.fullmatch(cell.strip()) for cell in self.cells)


def find_title(sample: Sequence[str], separator: str, quoted: bool) -> Title:
    """Count the sample's lines above the header. ``separator`` is "" if unknown."""
    text = "".join(sample)
    signs = [separator] if separator else [sign for sign in SEPARATORS if sign in text]
    tables = [_parse(sample, sign, quoted) for sign in signs]
    # If a separator gives all lines the same width, assume that it is correct, and ignore titles
    # that only other separators would find.
    regular = [rows for rows in tables if _has_uniform_width(rows[:ROWS_COMPARED])]
    titles = [title for title in map(_find_header, regular or tables) if regular or title.lines]
    title = min(titles, key=lambda title: title.lines, default=Title())
    if title.lines:
        return title
    found = [one for one in map(_find_header_below_preamble, regular or tables) if any(one)]
    if restored := [one for one in found if one.lines]:
        return min(restored)
    return title if any(title) else min(found, default=title)


def can_start_table(sample: Sequence[str], title: Title, separator: str, quoted: bool) -> bool:
    """Return whether the lines of a doubtful title also make sense as the start of a table.

    They do if the first has a name for every column, or if they form a table with its own header.
    """
    rows = _parse(sample[: title.lines + ROWS_COMPARED], separator, quoted)
    wide = [row for row in rows if row.line < title.lines and len(row.cells) > 1]
    names = next(row for row in rows if row.line >= title.lines)
    if title.is_preamble and _has_own_header(wide, names):
        return True
    return _is_majority(
        len(row.cells) <= len(rows[0].cells) <= row.width for row in rows if row.line >= title.lines
    )


def _has_own_header(block: list[_Row], names: _Row) -> bool:
    """Return whether the rows above a header are a table, and not settings like ``Model,DS100``."""
    if len(block) < 2:
        return False
    first, *others = block
    is_words = not re.search(r"\d", "".join(first.cells))
    shares_names = any(cell and cell in names.cells for cell in first.cells)
    return shares_names or (is_words and all(row.has_number for row in others))


def detect_sheet_title(sample: Sequence[tuple[int, list[str]]], index: int) -> Title:
    """Decide whether a sheet's header is the row at ``index`` or its first row.

    ``sample`` contains the number and cells of each non-empty row. Unlike for CSV, the result
    counts rows from the top of the sheet.
    """
    rows = _make_sheet_rows(sample[: index + 1 + ROWS_COMPARED])
    above = [row._replace(cells=[*filter(str.strip, row.cells)]) for row in rows[:index]]
    names = rows[index]
    below = rows[index + 1 :]
    first = rows[0].line
    wide = [row for row in above if len(row.cells) > 1]
    filled = names._replace(cells=[*filter(str.strip, names.cells)])
    if names.has_number and any(not (row.is_comment_or_label or row.has_number) for row in wide):
        return Title(first, names.line)
    if not _has_table(wide, filled, names.follows_gap):
        return Title(names.line)
    if not names.has_number and _is_preamble(above, names, below):
        is_table = _has_own_header(wide, filled) or len(wide[0].cells) >= len(filled.cells)
        return Title(names.line, first if is_table else None)
    return Title(first, names.line)


def find_header_below_notes(sample: Sequence[tuple[int, list[str]]], index: int) -> int | None:
    """Return the number of a sheet's likely header row, if the row at ``index`` seems to be a note.

    ``sample`` is as for :func:`detect_sheet_title`.
    """
    rows = _make_sheet_rows(sample[index:])
    for row in rows:
        while not row.cells[-1]:
            row.cells.pop()
    for at, names in enumerate(rows[1:-1], 1):
        notes = rows[:at]
        below = rows[at + 1 : at + 1 + ROWS_COMPARED]
        if names.has_number or not all(names.cells[1:]) or names.cells == rows[0].cells:
            continue
        if _are_notes(notes, names, below, has_title=index > 0):
            return names.line
    return None


def _are_notes(notes: list[_Row], names: _Row, below: list[_Row], *, has_title: bool) -> bool:
    """Return whether the rows above ``names`` are notes rather than the start of its table.

    Two signs are required, because each alone also occurs in ordinary tables.
    """
    first, *others = notes
    is_wider = all(_is_narrower(row, names, below) for row in notes)
    is_table = len(others) >= HEADING_LINES_MAX and _has_word_above_numbers(first, others)
    if _is_repeated(names, below) or (is_table and not (is_wider or first.is_label)):
        return False
    is_apart = names.follows_gap and not all(row.follows_gap for row in below)
    signs = is_wider + is_apart + first.is_comment_or_label
    if below[0].has_number and _has_word_above_numbers(names, below):
        are_data = _is_repeated(names, others) or _is_majority(
            row.figures == below[0].figures for row in others
        )
        return signs > 0 or (not are_data and (has_title or bool(others)))
    return signs > 1 or (is_wider and bool(others))


def _make_sheet_rows(sample: Sequence[tuple[int, list[str]]]) -> list[_Row]:
    return [
        _Row(line, cells.copy(), len(cells), at > 0 and line > sample[at - 1][0] + 1)
        for at, (line, cells) in enumerate(sample)
    ]


def _parse(sample: Sequence[str], separator: str, quoted: bool) -> list[_Row]:
    reader = csv_reader(sample, separator, quoted=quoted)
    rows: list[_Row] = []
    line = 0
    follows_gap = False
    # Use only the rows before a malformed row. The job reports that row later.
    with suppress(csv.Error):
        for cells in islice(reader, TITLE_ROWS_MAX + ROWS_COMPARED):
            width = len(cells)
            while cells and not cells[-1].strip():
                cells.pop()
            if cells:
                rows.append(_Row(line, cells, width, follows_gap))
            line, follows_gap = reader.line_num, not cells
    return rows


def _is_majority(conditions: Iterable[bool]) -> bool:
    listed = [*conditions]
    return 2 * sum(listed) > len(listed)


def _has_uniform_width(rows: list[_Row]) -> bool:
    """Return whether the rows have the same width as the first row.

    A majority is enough, unless the first row is a remark, or another row looks like a header with
    a different separator.
    """
    if not rows or rows[0].width < 2:
        return False
    is_remark = rows[0].is_comment or (rows[0].is_prose and not rows[-1].is_prose)
    has_other_names = any(row.width == 1 and re.search("[;\t|]", row.cells[0]) for row in rows)
    return (all if is_remark or has_other_names else _is_majority)(
        row.width == rows[0].width for row in rows
    )


def _find_header(rows: list[_Row]) -> Title:
    title = Title()
    starts_with_table = (
        len(rows) > 1
        and len(rows[0].cells) == len(rows[1].cells) > 1
        and not (rows[0].is_comment_or_label or rows[0].is_prose)
    )
    for index, names in enumerate(rows[1:TITLE_ROWS_MAX], 1):
        if starts_with_table and index > 1 and not names.follows_gap:
            # This cheap check rules out most of the rows that ``_has_table`` would reject.
            continue
        above = rows[:index]
        below = rows[index + 1 : index + 1 + ROWS_COMPARED]
        is_apart = names.follows_gap and not all(row.follows_gap for row in below)
        if not _can_be_header(names, below) or _has_table(above, names, is_apart):
            continue
        found = _classify_title(above, names, below, is_apart)
        if found.lines:
            title = found
        elif found.other_lines:
            return Title(title.lines, found.other_lines)
        if not (names.is_comment or names.is_prose) or below[0].is_prose:
            # Keep searching only if this header candidate is a comment or a sentence, which might
            # still belong to the title.
            break
    return title


def _find_header_below_preamble(rows: list[_Row]) -> Title:
    """Find a header below a preamble that looks like a table. The result is always ambiguous."""
    widest = 0
    for index, names in enumerate(rows[1:TITLE_ROWS_MAX], 1):
        widest = max(widest, len(rows[index - 1].cells))
        if widest >= len(names.cells) and not names.follows_gap:
            # This cheap check rules out most rows.
            continue
        above = rows[:index]
        below = rows[index + 1 : index + 1 + ROWS_COMPARED]
        if _can_be_header(names, below) and _has_no_header_above(above, names, below):
            if _is_preamble(above, names, below):
                return Title(names.line, 0, is_preamble=True)
            # If the candidate header is the first row with too many cells, that row's error message
            # already includes the hint.
            is_reported = all(row.width == rows[0].width < len(names.cells) for row in above)
            return Title(0, None if is_reported or _is_repeated(names, below) else names.line)
    return Title()


def _has_no_header_above(above: list[_Row], names: _Row, below: list[_Row]) -> bool:
    """Return whether every row above the candidate header can be ruled out as the header."""
    rivals = [row for row in above if not _is_narrower(row, names, below)]
    if len(names.cells) > 2 and _is_majority(row.figures == below[0].figures for row in rivals[1:]):
        # These rows are the start of the table, rather than settings.
        return False
    return not rivals or (
        names.follows_gap
        and _has_word_above_numbers(names, below)
        and all(row.has_number or row.cells[0].endswith(":") for row in rivals)
    )


def _is_narrower(row: _Row, names: _Row, below: list[_Row]) -> bool:
    cells = len(row.cells)
    return cells < len(names.cells) and _is_majority(len(one.cells) > cells for one in below)


def _is_preamble(above: list[_Row], names: _Row, below: list[_Row]) -> bool:
    """Return whether the rows above the header are a preamble, such as settings or a summary.

    The alternative is that they are the first rows of a table that gains columns later.
    """
    if _is_repeated(names, below) or _has_later_header(below):
        return False
    stands_out = _has_word_above_numbers(names, below)
    block = [row for row in above if len(row.cells) > 1]
    if len(block) <= HEADING_LINES_MAX:
        block = [row for row in block if not row.is_prose]
    is_short = len(below) < min((len(block or above) - 1) / 2, ROWS_COMPARED)
    # The alternative interpretation is a single column whose last cells contain separators.
    if not block:
        is_heading = names.follows_gap or (all(row.is_phrase for row in above) and not is_short)
        return stands_out or (is_heading and not names.is_prose)
    first = [cell.strip() for cell in block[0].cells]
    if first == [cell.strip() for cell in names.cells if cell.strip()][: len(first)]:
        # The header is repeated with additional columns.
        return False
    # A row that contains numbers is not a header.
    if block[0].has_number and stands_out:
        return True
    # The rows below are a summary, or the file is double-spaced.
    if is_short or all(row.follows_gap for row in below):
        return False
    if stands_out:
        return any(row.follows_gap for row in (*above, names) if row.line > block[-1].line)
    return names.follows_gap and any(row.has_number for row in block)


def _can_be_header(names: _Row, below: list[_Row]) -> bool:
    cells = [cell.strip() for cell in names.cells]
    if len(cells) < 2 or not below or not all(cells[1:]) or below[0].is_comment or names.has_number:
        return False
    fitting = [row.width > 1 and len(row.cells) <= len(cells) for row in below]
    is_complete = any(row.width >= len(cells) for row in below)
    return is_complete and fitting[0] and sum(fitting) >= FIT_RATIO_MIN * (len(below) - 1)


def _has_later_header(rows: list[_Row]) -> bool:
    """Return whether most of the rows belong to another table that starts after a blank line."""
    return any(
        row.follows_gap and not row.has_number and _has_word_above_numbers(row, rows[at + 1 :])
        for at, row in enumerate(rows[: len(rows) // 2])
    )


def _has_table(above: list[_Row], names: _Row, is_apart: bool) -> bool:
    """Return whether rows above the header could be a table, such as one that gained a column."""
    for cells, group in groupby(above, key=lambda row: len(row.cells)):
        run = [*group]
        may_be_prose = len(run) <= HEADING_LINES_MAX and not names.is_prose
        remarks = [row.is_comment_or_label or (row.is_prose and may_be_prose) for row in run]
        # Below a header, a row such as "#tag,5" is data rather than a comment.
        if cells == 1 or remarks[0]:
            run = [row for row, is_remark in zip(run, remarks, strict=True) if not is_remark]
        words = [row.cells[0] for row in run if not row.is_phrase]
        if cells > 1:
            is_table = len(run) > 1 and not (is_apart and _are_key_value_rows(run, names))
        elif is_apart:
            is_table = len(words) > HEADING_LINES_MAX
        else:
            is_table = len({*words}) > 1 or len(run) > HEADING_LINES_MAX
        if is_table:
            return True
    return False


def _are_key_value_rows(rows: list[_Row], names: _Row) -> bool:
    """Return whether the rows are key-value pairs, such as ``Account,123`` and ``Currency,EUR``.

    Unlike the cells of a column, their values have mixed types.
    """
    figures = sum(row.has_number for row in rows)
    is_mixed = rows[0].has_number or 0 < 2 * figures <= len(rows)
    return len(rows[0].cells) == 2 and is_mixed and rows[0].cells[0] != names.cells[0]


def _classify_title(above: list[_Row], names: _Row, below: list[_Row], is_apart: bool) -> Title:
    """Decide whether the rows above the candidate header ``names`` are a title.

    The result also records whether the decision is ambiguous.
    """
    stands_out = _has_word_above_numbers(names, below)
    rivals = [
        row
        for row in above
        if len(row.cells) >= len(names.cells)
        or (len(row.cells) > 1 and _is_majority(one.width <= len(row.cells) for one in below))
    ]
    unmarked = [row for row in above if not row.is_comment_or_label]
    is_heading = all(len(row.cells) == 1 or (is_apart and row.is_prose) for row in unmarked)
    is_clear = not unmarked or (is_apart and is_heading)
    if is_clear and not rivals and names.cells[0].strip():
        return Title(names.line)
    if _is_repeated(names, below):
        return Title()
    for row in above:
        is_prose = row.is_prose and not names.is_prose
        if row in rivals:
            # This row could also be the header.
            is_remark = is_prose or (is_apart and (row.cells[0][-1:] == ":" or row.has_number))
            is_set_off = is_apart or row.is_comment or row.has_year
            if not (is_remark and is_set_off and stands_out):
                is_doubtful = (is_remark or row.is_comment) and (is_apart or stands_out)
                return Title(0, names.line if is_doubtful else None)
        elif row in unmarked and not is_prose:
            if len(row.cells) == 1:
                # This could be the header of a single column whose cells contain commas.
                is_title = stands_out or is_apart or (row.is_phrase and not names.is_prose)
            else:
                # This could be a header in which some names are missing.
                is_set_off = is_apart or row.has_year or row.has_number or not all(row.cells)
                is_title = is_set_off and (stands_out or (is_apart and names.cells[0] != ""))
            if not is_title:
                return Title()
    is_short = len(unmarked) == 1 and len(above) <= HEADING_LINES_MAX
    is_sure = not rivals and (
        is_clear or (is_heading and is_short and stands_out and not names.is_prose)
    )
    return Title(names.line, None if is_sure else 0)


def _has_word_above_numbers(names: _Row, below: list[_Row]) -> bool:
    """Return whether the row has a word (not a missing-value marker) above a numeric column."""
    for index, name in enumerate(names.cells):
        cells = [cell.strip() for row in below for cell in row.cells[index : index + 1]]
        is_word = not (re.fullmatch(UNKNOWN_VALUE, name.strip()) or _YEAR.fullmatch(name.strip()))
        if is_word and _is_majority(
            bool(_NUMERIC.fullmatch(cell) or _YEAR.fullmatch(cell)) for cell in cells if cell
        ):
            return True
    return False


def _is_repeated(names: _Row, below: list[_Row]) -> bool:
    """Return whether a name recurs as a value in its column, ignoring repeated header rows."""
    return any(
        name == cell != ""
        for row in below
        if row.cells != names.cells
        for name, cell in zip(names.cells, row.cells, strict=False)
    )
