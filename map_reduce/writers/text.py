"""Formats results as lines of text.

Two places use these formats: reduce tasks, if a job was started with ``save_as``
(``execution/reduce/output_writer.py``), and the client, for results that it fetches
(``client/results/save.py``).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from map_reduce.writers.formats import unwritable_error

LineFormat = Callable[[Any, Any], str]
"""Returns the text for a key and its result, with its line end. Raises OutputError."""

_FORMULA_STARTS = frozenset("=+-@\uff1d\uff0b\uff0d\uff20")
"""A spreadsheet evaluates a cell that begins with one of these characters."""

_HARMLESS = r"[+-]|-[\d.,]+(?:[eE][+-]?\d+)?%?"

_QUOTED_CHARACTERS = "\r\n;\t"

_LONE_SURROGATES = "[\ud800-\udc7f\udd00-\udfff]"


def line_formatter(format: str) -> LineFormat:
    """Return the function that writes a line, for one of :data:`TEXTS`."""
    return _FORMATTERS[format]()


def _jsonl() -> LineFormat:
    from map_reduce.writers.values import json_encoder  # few jobs write JSON

    encode = json_encoder()

    def line(key: Any, value: Any) -> str:
        try:
            return encode([key, value]) + "\n"
        except (TypeError, ValueError, RecursionError) as error:
            raise unwritable_error("JSON", key, value, str(error)) from error

    return line


def _text() -> LineFormat:
    def line(key: Any, value: Any) -> str:
        key_text = str(key)
        text = f"{key_text}\t{value!s}"
        if "\n" in text or "\r" in text:
            raise unwritable_error("a line of text", key, value, "it contains a line end")
        if "\t" in key_text:
            raise unwritable_error(
                "a line of text",
                key,
                value,
                "the key contains a tab, which separates keys from values",
            )
        return text + "\n"

    return line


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


def _csv(*, raw: bool = False) -> LineFormat:
    from map_reduce.writers.values import UNKNOWN, to_scalar  # late: few jobs write CSV

    format_row = csv_row_formatter()

    def line(key: Any, value: Any) -> str:
        row = [*_columns(key), *_columns(value)]
        for at, column in enumerate(row):
            if type(column) in (int, float) or column is None:
                continue
            if not isinstance(column, str | int | float):
                row[at] = plain = to_scalar(column)
                if plain is UNKNOWN:
                    kind = type(column).__name__
                    raise unwritable_error(
                        "a row of CSV", key, value, f"a column cannot be a {kind}"
                    )
                column = plain
            if not raw and isinstance(column, str) and looks_like_formula(column):
                row[at] = f"'{column}"
        return format_row(row)

    return line


def _columns(value: Any) -> Iterator[Any]:
    if isinstance(value, tuple | list):
        yield from value
    else:
        yield value


def _lines() -> LineFormat:
    def line(key: Any, value: Any) -> str:
        lines = (value,) if isinstance(value, str) else value
        try:
            if not isinstance(lines, list | tuple):
                raise TypeError(f"it is of type {type(value).__name__}")
            text = "\n".join([*lines, ""])
        except TypeError as error:
            reason = f"neither a str nor a list of them: {error}"
            raise unwritable_error("lines", key, value, reason) from error
        if text.count("\n") != len(lines) or "\r" in text:
            raise unwritable_error("lines", key, value, "it contains a line end")
        return text

    return line


_FORMATTERS: dict[str, Callable[[], LineFormat]] = {
    "jsonl": _jsonl,
    "text": _text,
    "csv": _csv,
    "csv-raw": lambda: _csv(raw=True),
    "lines": _lines,
}


def encode_lines(lines: list[str]) -> bytes:
    """Return the bytes of a file with these lines.

    Bytes that were read with ``errors="surrogateescape"`` are written unchanged. Half a surrogate
    pair, such as half an emoji, cannot be encoded, and becomes the replacement character.
    """
    text = "".join(lines)
    try:
        return text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        return re.sub(_LONE_SURROGATES, "\ufffd", text).encode("utf-8", "surrogateescape")
