"""Warns if a row that is skipped as a repeated header could be data.

Concatenated exports repeat their header, so the CSV and Excel readers skip rows that equal it.
That loses data if the column names are also valid values, such as the 0 and 1 that pandas writes.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import partial
from itertools import zip_longest

from map_reduce.errors import shortened
from map_reduce.util.user_warnings import warn

HEADER_LIKE_DATA = "header or data"
"""The ``subject`` of all warnings about column names that could be data."""

_is_number_or_date = partial(re.fullmatch, r"\W{0,3}\d[-+\d.,:/ TZeE]*\W?")


def warn_if_header_could_be_data(
    header: list[str], sample: Iterable[list[str]], where: str, class_name: str
) -> None:
    """Warn about the skipped row at ``where`` if the header resembles the sampled rows."""
    if _could_be_data(header, [row for row in sample if row != header]):
        warn(
            f"rows that equal the header ({shortened(', '.join(header))!r}) are skipped, such as "
            f"{where}, but they could be data. To keep them, give the columns other names: pass "
            f"{class_name}(…, header=[…], skip_lines=1) or --header NAMES --skip-lines 1, where 1 "
            "is the number of lines above the data",
            subject=HEADER_LIKE_DATA,
        )


def _could_be_data(header: list[str], rows: list[list[str]]) -> bool:
    """Return whether each name has its column's type, and the names look like values.

    They do if all are numbers, or if one of the others occurs in its column.
    """
    recurrences = []
    for name, *cells in zip_longest(header, *(row[: len(header)] for row in rows), fillvalue=""):
        values = [*filter(None, cells)]
        numbers = [*filter(_is_number_or_date, values)]
        is_number = bool(_is_number_or_date(name))
        if values and is_number != (2 * len(numbers) > len(values)):
            return False
        if not is_number:
            recurrences.append(name in values)
    # In a single column, every recurrence of the name is one of the skipped rows.
    return not recurrences or any(recurrences) or len(header) == 1
