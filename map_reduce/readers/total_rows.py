"""Checks that a CSV file or a sheet does not end with the total of its other rows.

A sum over such a table would be twice as large. A row counts as a total only if it has both a label
such as "Total" and a number that can be the sum of its column.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from contextlib import suppress

from map_reduce.errors import ambiguous_input, shortened
from map_reduce.util.written_numbers import parse_number

NOTE_ROWS_MAX = 5
"""Maximum number of rows without numbers, such as footnotes, that can follow a total row."""

ROUNDING = 0.01
"""Relative tolerance for a total of rounded numbers."""

_LABEL = re.compile(
    r"(?i)(grand |sub-?)?totals?|total g[eé]n[eé]ral|sum|summe|gesamt(summe)?|somme|suma|totale"
    r"|totaal|итого|всего|合計|合计|总计|總計|합계"
)


def may_have_label(text: str) -> bool:
    """Return whether text can contain the label of a total row. This is faster than parsing it."""
    return _LABEL.search(text) is not None


def check_no_total_row(rows: Sequence[Sequence[str]], source: str, reader: str) -> None:
    """Check the last non-empty ``rows`` of a table.

    Raises:
        InputUnreadableError: the last row with numbers seems to be a total.
    """
    for count, row in enumerate(reversed(rows[-1 - NOTE_ROWS_MAX :]), 1):
        if not any(map(_parse_numbers, row)):
            continue
        if _is_total(row, rows[:-count]):
            what = "it" if count == 1 else "it and the notes below it"
            raise ambiguous_input(
                f"{source} ends with a row that seems to be the total of the others: "
                f"{shortened(', '.join(row))!r}. To skip {what}, pass {reader}(…, "
                f"skip_last={count}) or --skip-last {count}. If it is data, pass skip_last=0"
            )
        return


def _has_label(row: Sequence[str]) -> bool:
    return any(_LABEL.fullmatch(cell.strip(" :")) for cell in row)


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


def _is_total(row: Sequence[str], above: Sequence[Sequence[str]]) -> bool:
    if not _has_label(row):
        return False
    # Subtotals are not part of the sum.
    data = [other for other in above if not _has_label(other)]
    starts_with_label = _has_label([next(filter(None, row))])
    for at, cell in enumerate(row):
        column = [*filter(None, (_parse_numbers(other[at]) for other in data if at < len(other)))]
        for total, *values in zip(_parse_numbers(cell), *column, strict=False) if column else ():
            # ``above`` can omit the first rows, so the total can exceed their sum. With negative
            # numbers, it can be anything.
            if min(values) < 0:
                if starts_with_label or math.isclose(total, sum(values)):
                    return True
            elif total >= sum(values) * (1 - ROUNDING) > 0 and (
                starts_with_label or len(values) > 1
            ):
                return True
    return False
