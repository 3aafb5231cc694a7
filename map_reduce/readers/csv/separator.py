"""Detects the separator of a CSV file from a sample of its first rows.

The sample is parsed with each common separator. The correct one produces rows with one cell per
column. If several do, the user has to specify the separator.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from map_reduce.errors import ambiguous_input, shortened
from map_reduce.messages.splits import Rows
from map_reduce.readers.csv.dialect import csv_reader

SEPARATORS = ",;\t|"


SAMPLE_ROWS = 200


FIT_RATIO_MIN = 0.9
"""Minimum fit, relative to the best separator, for a separator to remain a candidate.

The tolerance prevents a few malformed rows from deciding the result.
"""


QUOTED_TO_END = re.compile(r'"[^"]*(?:"|\Z)')


_DECIMAL_COMMA = re.compile(r"\W{0,3}\d[\d. ]*,\d+\W{0,3}")


def add_trailing_space(separator: str, header: str) -> str:
    """Append a space to the separator if every separator in the header is followed by one."""
    _, *others = QUOTED_TO_END.sub("", header).split(separator)
    return f"{separator} " if others and all(name[:1] == " " for name in others) else separator


class _Candidate(NamedTuple):
    """The result of parsing the sample with one candidate separator."""

    sign: str
    first_row: list[str]
    columns: int
    fit: float
    """Fraction of rows that have a cell for every column. Shorter rows count as half."""

    is_readable: bool = False
    """Whether the separator is plausible.

    That requires at least one complete row, and almost no rows with too many cells.
    """

    splits_brackets: bool = False
    """Whether the separator occurs inside brackets or quotes in the first line."""

    has_decimal_commas: bool = False
    """Whether the rows contain commas, all of which are in numbers such as ``1,5``."""

    @property
    def is_punctuation(self) -> bool:
        """Whether the separator is a comma that is always followed by a space in the first row."""
        return self.sign == "," and all(cell[:1] == " " for cell in self.first_row[1:])


def detect_separator(sample: Sequence[str], rows: Rows, path: str, number: int) -> str:
    """Return the separator used in ``sample``, which starts at line ``number`` of the file.

    Raises:
        InputUnreadableError: several separators fit.
    """
    signs = [sign for sign in SEPARATORS if sign in sample[0]]
    is_plain_header = _has_header(rows) and '"' not in sample[0] and re.search(r"\w", sample[0])
    if is_plain_header and len(signs) == 1:
        # Any other separator would give a single column, so the remaining rows do not matter.
        return signs[0]
    tried = {sign: _try_separator(sign, sample, rows) for sign in SEPARATORS}
    best, rival = _choose_best_separator([*tried.values()])
    usual = tried.get(_find_most_frequent_separator(sample[0]))
    if rival is None:
        if usual is None or usual is best or not _may_have_uneven_rows(usual, best):
            return best.sign
        rival = usual
    other = rival if usual is best else best
    if usual is not None and usual in (best, rival) and _is_only_reading(usual, other, rows):
        return usual.sign
    raise ambiguous_input(
        f"the columns from line {number + 1} of {path!r} onward may be separated by {best.sign!r} "
        f"or {rival.sign!r}: {shortened(sample[0].strip())!r}; pass the right one, as in "
        f"Csv({path!r}, separator={other.sign!r}) or --separator {other.sign!r}"
    )


def _is_only_reading(usual: _Candidate, other: _Candidate, rows: Rows) -> bool:
    """Return whether the first line's separator gives regular rows, and the other one does not."""
    if other.has_decimal_commas and len(other.first_row) > 1 and not _has_header(rows):
        return False
    if len(usual.first_row) == 1:
        return len(rows.columns) <= 1 and other.fit < FIT_RATIO_MIN
    return usual.fit == 1 > other.fit or not other.fit


def _choose_best_separator(tried: list[_Candidate]) -> tuple[_Candidate, _Candidate | None]:
    """Return the best-fitting separator, and an equally likely rival if there is one."""
    candidates = [
        candidate
        for candidate in tried
        if candidate.columns > 1 and (candidate.fit or len(candidate.first_row) > 1)
    ]
    if not any(len(candidate.first_row) > 1 for candidate in tried):
        # The table has one column, or its first row is shorter than the others.
        others = (
            candidate
            for candidate in candidates
            if candidate.fit > FIT_RATIO_MIN / 2 and candidate.sign != ","
        )
        return tried[SEPARATORS.index(",")], next(others, None)
    if not candidates:
        candidates = [candidate for candidate in tried if len(candidate.first_row) > 1]
    best_fit = max(candidate.fit for candidate in candidates)
    candidates = [
        candidate for candidate in candidates if candidate.fit >= best_fit * FIT_RATIO_MIN
    ]
    candidates = [
        candidate for candidate in candidates if not candidate.splits_brackets
    ] or candidates
    best, *rivals = sorted(
        candidates, key=lambda candidate: (-len(candidate.first_row), candidate.is_punctuation)
    )
    for rival in rivals:
        # Commas are common inside cells, so a higher comma count is not evidence.
        has_more = len(best.first_row) > len(rival.first_row)
        is_weak = rival.is_punctuation or len(rival.first_row) == 1
        if not (is_weak or (has_more and (best.sign != "," or not best.fit))):
            return best, rival
    return best, None


def _find_most_frequent_separator(line: str) -> str:
    """Return the most frequent separator outside quotes, "," if there is none, or "" for a tie."""
    unquoted = QUOTED_TO_END.sub("", line)
    counts = Counter({sign: unquoted.count(sign) for sign in SEPARATORS})
    [(sign, most), (_, second)] = counts.most_common(2)
    return "" if most and most == second else sign


def _may_have_uneven_rows(usual: _Candidate, best: _Candidate) -> bool:
    """Return whether ``usual`` could be the real separator even though ``best`` fits better.

    This can happen if the rows have different lengths.

    A tab that fits better is always trusted, because cells rarely contain tabs.
    """
    is_text = usual.splits_brackets or usual.is_punctuation or best.has_decimal_commas
    return usual.is_readable and not is_text and best.sign != "\t"


def _has_header(rows: Rows) -> bool:
    return rows.named and not rows.columns


def _splits_brackets_or_quotes(sign: str, line: str) -> bool:
    """Return whether splitting the line at ``sign`` would break up brackets or quotes."""
    escaped = re.escape(sign)
    quoted_cell = rf'(?:^|(?<={escaped})) ?"(?:[^"]|"")*(?:"(?={escaped}|$)|\Z)'
    return any(
        cell.count("(") != cell.count(")")
        or cell.count("[") != cell.count("]")
        or cell.count('"') % 2
        for cell in re.sub(quoted_cell, "", line).split(sign)
    )


def _try_separator(sign: str, sample: Sequence[str], rows: Rows) -> _Candidate:
    has_header = _has_header(rows)
    spaced = add_trailing_space(sign, sample[0]) if has_header and '"' in sample[0] else sign
    table: list[list[str]] = []
    # Use only the rows before a malformed row. The job reports that row later.
    with suppress(csv.Error):
        for row in islice(csv_reader(sample, spaced, quoted=rows.quoted), SAMPLE_ROWS):
            if any(row):
                table.append(row)
    if not table:
        return _Candidate(sign, sample[0].split(sign), sample[0].count(sign) + 1, 0.0)
    if has_header:
        columns = len(table[0])
        data = table[1:]
    else:
        columns = len(rows.columns) or Counter(map(len, table)).most_common(1)[0][0]
        data = table
    complete = sum(len(row) >= columns and not any(row[columns:]) for row in data)
    short = sum(1 < len(row) < columns for row in data)
    divided = sum(len(row) > 1 for row in data)
    readable = complete + short if rows.named else divided
    with_commas = [cell for row in data for cell in row if "," in cell]
    return _Candidate(
        sign,
        table[0],
        columns,
        fit=(complete + short / 2) / max(1, len(data)),
        is_readable=complete > 0 and readable >= len(data) * FIT_RATIO_MIN,
        splits_brackets=_splits_brackets_or_quotes(sign, sample[0]),
        has_decimal_commas=bool(with_commas) and all(map(_DECIMAL_COMMA.fullmatch, with_commas)),
    )
