"""Checks that a CSV file or a sheet does not end with the total of its other rows.

A sum over such a table would be twice as large. A row counts as a total only if it has both a label
such as "Total", or an empty first cell, and then a number that can be the sum of its column.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from contextlib import suppress

from map_reduce.errors import ambiguous_input, shortened
from map_reduce.readers.first_rows import advise_separate_inputs
from map_reduce.util.written_numbers import parse_number

NOTE_ROWS_MAX = 5
"""Maximum number of rows without numbers, such as footnotes, that can follow a total row."""

ROUNDING = 0.01
"""Relative tolerance for a total of rounded numbers."""

LONG_TABLE_ROWS = 100
"""Number of rows from which a single row of data hardly exceeds the sum of all others."""

_LABEL = re.compile(
    r"(?i)(grand |sub-?)?totals?|total g[eé]n[eé]ral|sum|summe|gesamt(summe)?|somme|suma|totale"
    r"|totaal|итого|всего|合計|合计|总计|總計|합계"
)
_WORDS = _LABEL.pattern.removeprefix("(?i)")
_LONG_LABEL = re.compile(rf"(?i)^\s*(?:{_WORDS})\b|\b(?:{_WORDS})[ :]*$")
"""Matches a label with other words, such as "Total North" or "North Total"."""

_STATISTIC = re.compile(r"(?i)average|avg|mean|median|count|min(imum)?|max(imum)?")


def may_have_label(text: str) -> bool:
    """Return whether text can contain the label of a total row. This is faster than parsing it."""
    return _LABEL.search(text) is not None


def check_no_total_row(rows: Sequence[Sequence[str]], source: str, reader: str) -> None:
    """Check the last non-empty ``rows`` of a table.

    Raises:
        InputUnreadableError: the last row with numbers seems to be a total.
    """
    for count, row in enumerate(reversed(rows[-1 - NOTE_ROWS_MAX :]), 1):
        is_statistic = _STATISTIC.fullmatch(next(filter(None, row), "").strip(" :"))
        if is_statistic or not any(map(_parse_numbers, row)):
            continue
        above = rows[:-count]
        subtotals = [at for at in range(1, len(above)) if _is_subtotal(above[at])]
        data = [other for other in above if not _is_subtotal(other)]
        # The last row can be the subtotal of the last group, without a grand total.
        group = above[subtotals[-1] + 1 :] if subtotals else ()
        is_total = _is_total(row, data)
        if subtotals and (is_total or _is_total(row, group)):
            example = shortened(", ".join(above[subtotals[-1]]))
            raise ambiguous_input(
                f"{source} has rows that seem to be totals of other rows, such as "
                f"{example!r} and {shortened(', '.join(row))!r}. "
                f"To read all rows, pass {reader}(…, skip_last=0) or --skip-last 0. If they are "
                "totals, also drop them with filter or --where"
            )
        if is_total:
            what = "it" if count == 1 else "it and the rows below it"
            raise ambiguous_input(
                f"{source} ends with a row that seems to be the total of the others: "
                f"{shortened(', '.join(row))!r}. To skip {what}, pass {reader}(…, "
                f"skip_last={count}) or --skip-last {count}. If it is data, pass skip_last=0. "
                f"{advise_separate_inputs(reader)}"
            )
        return


def _is_subtotal(row: Sequence[str]) -> bool:
    return any(map(_LONG_LABEL.search, row)) and any(map(_parse_numbers, row))


def _parse_numbers(cell: str) -> list[float]:
    """Return a cell's value for a decimal point and for a decimal comma, or [] for text."""
    values = []
    for mark in ".,":
        with suppress(ValueError, OverflowError):
            values.append(float(parse_number(cell, mark)))
    # An uncalculated formula stands for an unknown number.
    if cell.startswith(("=SUM(", "=SUBTOTAL(")):
        values.append(math.inf)
    return values and [values[0], values[-1]]


def _is_total(row: Sequence[str], data: Sequence[Sequence[str]]) -> bool:
    is_labelled = any(_LABEL.fullmatch(cell.strip(" :")) for cell in row)
    label_at = next((at for at, cell in enumerate(row) if _LONG_LABEL.search(cell)), None)
    if label_at is None:
        has_text = any(cell and not _parse_numbers(cell) for cell in row)
        if row[0] or has_text or not all(other[0] for other in data):
            return False
    verdicts = []
    for at in range((label_at or 0) + 1, len(row)):
        column = [*filter(None, (_parse_numbers(other[at]) for other in data if at < len(other)))]
        if column and (totals := _parse_numbers(row[at])):
            readings = zip(totals, *column, strict=True)
            verdicts.append(any(_can_be_sum(one, rest, is_labelled) for one, *rest in readings))
    return any(verdicts) and (is_labelled or all(verdicts))


def _can_be_sum(total: float, values: Sequence[float], is_labelled: bool) -> bool:
    """``values`` can omit the first rows. ``is_labelled`` is false for "Total Wine" or no label."""
    if total == math.inf:
        return True
    if len(values) == 1:
        return is_labelled and total == values[0] != 0
    if total and math.isclose(total, sum(values), rel_tol=ROUNDING if is_labelled else 1e-9):
        return True
    is_long = len(values) >= LONG_TABLE_ROWS
    if min(values) < 0:
        return is_labelled and is_long and abs(total) > max(map(abs, values))
    return (is_labelled or is_long) and total > sum(values) > 0
