"""Joins cells to rows of CSV, and recognises text that is unsafe in a spreadsheet."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

_FORMULA_STARTS = frozenset("=+-@\uff1d\uff0b\uff0d\uff20")
"""A spreadsheet evaluates a cell that begins with one of these characters."""

_HARMLESS = r"[+-]|-[\d.,]+(?:[eE][+-]?\d+)?%?"

SPREADSHEET_SEPARATORS = ";\t"
"""In some countries, spreadsheets take these characters for the ends of columns."""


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

    The rows are those of the csv module, which takes many times as long for a long cell.

    Args:
        also_quoted: a cell gets quotes for these characters, as for commas, quotes and line ends.
        quote_all: give all cells quotes.
    """
    signs = {*'"\r\n', *also_quoted} - {","}
    needs_quotes = re.compile("" if quote_all else f"[,{re.escape(''.join(signs))}]").search

    def format_row(cells: Sequence[str | None]) -> str:
        texts = [cell or "" for cell in cells]
        row = ",".join(texts)
        if not row:
            return '""\n' if cells else "\n"  # readers skip an empty line
        if not quote_all and row.count(",") < len(cells):
            for sign in signs:
                if sign in row:
                    break
            else:
                return row + "\n"
        for at, text in enumerate(texts):
            if needs_quotes(text):
                doubled = str.replace(text, '"', '""')  # a subclass can escape, as Markup does
                texts[at] = f'"{doubled}"'
        return ",".join(texts) + "\n"

    return format_row
