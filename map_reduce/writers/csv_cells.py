"""Joins cells to a row of CSV, and recognises text that is unsafe in a spreadsheet."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any

_FORMULA_STARTS = frozenset("=+-@\uff1d\uff0b\uff0d\uff20")
"""A spreadsheet evaluates a cell that begins with one of these characters."""

_HARMLESS = r"[+-]|-[\d.,]+(?:[eE][+-]?\d+)?%?"

_QUOTED_CHARACTERS = "\r\n;\t"


class _EchoFile:
    """A file for the csv module that returns the text instead of writing it."""

    @staticmethod
    def write(text: str) -> str:
        return text


def looks_like_formula(text: str) -> bool:
    """Whether a spreadsheet could take the text for a formula."""
    return text.lstrip()[:1] in _FORMULA_STARTS and not re.fullmatch(_HARMLESS, text)


def csv_row_formatter(
    also_quoted: str = "", *, quote_all: bool = False
) -> Callable[[Iterable[Any]], str]:
    """Return a function that writes cells as a row of CSV, with its line end.

    Args:
        also_quoted: more characters for which a cell gets quotes.
        quote_all: give all cells quotes.
    """
    import csv  # late: few jobs write CSV

    # The csv module quotes text with these characters. They include semicolons and tabs, because in
    # some countries spreadsheets take them for the ends of columns.
    end = _QUOTED_CHARACTERS + also_quoted
    quoting: Any = csv.QUOTE_ALL if quote_all else csv.QUOTE_MINIMAL
    write = csv.writer(_EchoFile(), lineterminator=end, quoting=quoting).writerow
    return lambda cells: str(write(cells)).removesuffix(end) + "\n"
