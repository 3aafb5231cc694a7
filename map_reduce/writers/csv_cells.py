"""Formats CSV rows, and detects strings that a spreadsheet would evaluate as formulas."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial

from map_reduce.errors import shown
from map_reduce.util.native import compiled
from map_reduce.util.user_warnings import warn

_FORMULA_STARTS = frozenset("=+-@\uff1d\uff0b\uff0d\uff20")
"""Leading characters that make a spreadsheet evaluate a cell as a formula."""

_HARMLESS = re.compile(
    r"[+-]"
    r"| *[+-][$€£¥]?[\d.,][\d.,' \xa0\u202f]*(?:[eE][+-]?\d+)?[%$€£¥]?"
    r"| *\+[ (]*\d[\d ()./\xa0-]*(?:(?:x|ext\.? ?)\d+)?"
)
"""Pattern for a sign, a signed numeral or a phone number, none of which can call a function."""

SPREADSHEET_SEPARATORS = ";\t"
"""Characters that spreadsheets treat as column separators in some locales."""


def looks_like_formula(text: str) -> bool:
    """Return whether a spreadsheet might interpret a string as a formula."""
    return text.lstrip()[:1] in _FORMULA_STARTS and not _HARMLESS.fullmatch(text)


def protect_formula(text: str, cell: object) -> str:
    """Prefix a cell's text with an apostrophe if a spreadsheet might evaluate it as a formula."""
    # Like a negative number, a negative duration cannot contain a formula.
    if looks_like_formula(text) and not _is_duration(cell):
        return f"'{text}"
    return text


class FormulaReporter:
    """Warns that :func:`protect_formula` has changed cells of a saved file."""

    def __init__(self) -> None:
        self._warning = ""

    def report(self, text: str, column: str = "") -> None:
        """Report a changed cell. The first one serves as the example."""
        if not self._warning:
            where = f" in the column {shown(column)}" if column else ""
            self._warning = (
                f"CSV cells such as {shown(text)}{where} are saved with a leading apostrophe, "
                "because a spreadsheet would run them as formulas. To save the text unchanged, "
                'pass format="csv-raw" or "tsv-raw", or --format csv-raw in the shell'
            )
        # Report every cell, because an encoder can outlive a failed attempt and its warnings.
        warn(self._warning, subject="formulas in CSV")


def _is_duration(cell: object) -> bool:
    """Return whether a cell is a duration of Python, pandas, NumPy or Arrow."""
    return isinstance(cell, timedelta) or type(cell).__name__ in ("timedelta64", "DurationScalar")


def csv_row_formatter(
    also_quoted: str = SPREADSHEET_SEPARATORS, *, quote_all: bool = False, separator: str = ","
) -> Callable[[Sequence[str | None]], str]:
    """Return a function that formats a sequence of cells as a CSV row.

    The output matches the csv module's, but long cells are formatted many times faster.

    Args:
        also_quoted: characters that force a cell to be quoted, besides the separator, quotes and
            newlines.
        quote_all: quote every cell.
    """
    special_chars = {*'"\r\n', *also_quoted} - {separator}
    quoted = separator + "".join(special_chars)
    needs_quotes = re.compile("" if quote_all else f"[{re.escape(quoted)}]").search

    def format_row(cells: Sequence[str | None]) -> str:
        texts = [cell or "" for cell in cells]
        row = separator.join(texts)
        if not row:
            # Quote a single empty cell, because readers skip blank lines.
            return '""\n' if cells else "\n"
        if not quote_all and row.count(separator) < len(cells):
            for char in special_chars:
                if char in row:
                    break
            else:
                return row + "\n"
        for at, text in enumerate(texts):
            if needs_quotes(text):
                # Call str.replace directly, because a subclass such as Markup would escape the
                # arguments.
                doubled = str.replace(text, '"', '""')
                texts[at] = f'"{doubled}"'
        return separator.join(texts) + "\n"

    if compiled and separator == "," and not quote_all:
        return partial(compiled.format_csv_row, quoted, format_row)
    return format_row
