"""Joins cells to rows of CSV, and recognises text that is unsafe in a spreadsheet."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

_FORMULA_STARTS = frozenset("=+-@\uff1d\uff0b\uff0d\uff20")
"""A spreadsheet evaluates a cell that begins with one of these characters."""

_HARMLESS = r"[+-]|-[\d.,]+(?:[eE][+-]?\d+)?%?"

SPREADSHEET_SEPARATORS = ";\t"
"""In some countries, spreadsheets take these characters for the ends of columns."""

_NUL_STAND_IN = "\udfff\ud800"


class _EchoFile:
    """A file for the csv module that returns the text instead of writing it."""

    @staticmethod
    def write(text: str) -> str:
        return text


def looks_like_formula(text: str) -> bool:
    """Whether a spreadsheet could take the text for a formula."""
    return text.lstrip()[:1] in _FORMULA_STARTS and not re.fullmatch(_HARMLESS, text)


def protect_formula(text: str) -> str:
    """Return the text in a form that a spreadsheet does not evaluate."""
    return f"'{text}" if looks_like_formula(text) else text


def csv_row_formatter(
    also_quoted: str = SPREADSHEET_SEPARATORS, *, quote_all: bool = False
) -> Callable[[Sequence[str | None]], str]:
    """Return a function that writes cells as a row of CSV.

    Args:
        also_quoted: a cell gets quotes for these characters, as for commas, quotes and line ends.
        quote_all: give all cells quotes.
    """
    import csv  # late: few jobs write CSV

    end = "\r\n" + also_quoted  # the csv module quotes text with any of these characters
    quoting: Any = csv.QUOTE_ALL if quote_all else csv.QUOTE_MINIMAL
    write = csv.writer(_EchoFile(), lineterminator=end, quoting=quoting).writerow

    def format_row(cells: Sequence[str | None]) -> str:
        try:
            row: str = write(cells)
        except csv.Error:  # Python 3.10 refuses NUL
            row = write([cell and cell.replace("\0", _NUL_STAND_IN) for cell in cells])
            row = row.replace(_NUL_STAND_IN, "\0")
        return row.removesuffix(end) + "\n"

    return format_row
