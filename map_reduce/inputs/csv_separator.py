"""Detects the separator of CSV from a sample of its first rows.

The sample is parsed with each usual separator. The right one gives rows with as many cells as there
are columns. If several do, and nothing else speaks for one of them, the user has to choose.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from map_reduce.errors import InputUnreadableError, shortened
from map_reduce.messages.work import Rows
from map_reduce.tuples import NamedTuple

SEPARATORS = ",;\t|"
SAMPLE_ROWS = 200

FIT_SHARE_MIN = 0.9
"""A separator stays a candidate if it fits this well, compared with the best one. So a few damaged
rows decide nothing."""

QUOTED_TO_END = re.compile(r'"[^"]*(?:"|\Z)')


def csv_reader(
    lines: Iterable[str], separator: str, *, quoted: bool = True, strict: bool = False
) -> Any:
    """Return a reader of the csv module.

    Args:
        separator: one character, and a space if spaces after it do not belong to the column.
    """
    return csv.reader(
        lines,
        delimiter=separator[0],
        skipinitialspace=len(separator) > 1,
        quoting=csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE,
        strict=strict,
    )


def with_space(separator: str, header: str) -> str:
    """Add a space to the separator if one follows it everywhere in the header's line."""
    _, *others = QUOTED_TO_END.sub("", header).split(separator)
    return f"{separator} " if others and all(name[:1] == " " for name in others) else separator


class _Candidate(NamedTuple):
    """The sample as one separator divides it."""

    sign: str
    first_row: list[str]
    columns: int
    fit: float
    """The share of rows with a cell for each column. Shorter rows count half."""

    @property
    def cuts_text(self) -> bool:
        """Whether it stands within brackets in the first row, or beside quotes that it leaves."""
        return any(
            cell.count("(") != cell.count(")")
            or cell.count("[") != cell.count("]")
            or cell.count('"') % 2
            for cell in self.first_row
        )

    @property
    def is_punctuation(self) -> bool:
        """Whether it is a comma with a space after it everywhere in the first row."""
        return self.sign == "," and all(cell[:1] == " " for cell in self.first_row[1:])


def detect_separator(sample: Sequence[str], rows: Rows, path: str, number: int) -> str:
    """Return the separator of the lines in ``sample``, which begin with line ``number`` of a file.

    Raises:
        InputUnreadableError: several separators fit.
    """
    tried = [_try_separator(sign, sample, rows) for sign in SEPARATORS]
    candidates = [one for one in tried if one.columns > 1 and (one.fit or len(one.first_row) > 1)]
    if not any(len(one.first_row) > 1 for one in tried):
        # The table has one column, or its first row is shorter than the others.
        others = [one.sign for one in candidates if one.fit > FIT_SHARE_MIN / 2 and one.sign != ","]
        if others:
            raise _ambiguous(others[0], ",", sample[0], path, number)
        return ","
    if not candidates:
        candidates = [one for one in tried if len(one.first_row) > 1]
    best_fit = max(one.fit for one in candidates)
    candidates = [one for one in candidates if one.fit >= best_fit * FIT_SHARE_MIN]
    candidates = [one for one in candidates if not one.cuts_text] or candidates
    best, *rivals = sorted(candidates, key=lambda one: (-len(one.first_row), one.is_punctuation))
    for rival in rivals:
        # Commas are common within cells, so their greater number proves nothing.
        has_more = len(best.first_row) > len(rival.first_row)
        is_weak = rival.is_punctuation or len(rival.first_row) == 1
        if not (is_weak or (has_more and (best.sign != "," or not best.fit))):
            raise _ambiguous(best.sign, rival.sign, sample[0], path, number)
    return best.sign


def _try_separator(sign: str, sample: Sequence[str], rows: Rows) -> _Candidate:
    has_header = rows.named and not rows.columns
    spaced = with_space(sign, sample[0]) if has_header and '"' in sample[0] else sign
    table: list[list[str]] = []
    with suppress(csv.Error):  # the job reports the damaged row; those before it are the sample
        for row in islice(csv_reader(sample, spaced, quoted=rows.quoted), SAMPLE_ROWS):
            if any(row):
                table.append(row)
    if not table:
        return _Candidate(sign, sample[0].split(sign), sample[0].count(sign) + 1, 0.0)
    if has_header:
        columns, data = len(table[0]), table[1:]
    else:
        columns, data = len(rows.columns) or Counter(map(len, table)).most_common(1)[0][0], table
    complete = sum(len(row) >= columns and not any(row[columns:]) for row in data)
    short = sum(1 < len(row) < columns for row in data)
    return _Candidate(sign, table[0], columns, (complete + short / 2) / max(1, len(data)))


def _ambiguous(sign: str, other: str, line: str, path: str, number: int) -> InputUnreadableError:
    return InputUnreadableError(
        f"the columns from line {number} of {path!r} on may be separated by {sign!r} or {other!r}: "
        f"{shortened(line.strip())!r}; pass the right one, as in Csv({path!r}, "
        f"separator={sign!r}) or --separator {sign!r}"
    )
