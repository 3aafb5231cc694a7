"""Formats results as lines of text.

Two places use these formats: reduce tasks, if a job was started with ``save_as``
(``execution/reduce/output_writer.py``), and the client, for results that it fetches
(``client/results/save.py``).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from map_reduce.writers.formats import unwritable_error

LineFormat = Callable[[Any, Any], str]
"""Returns the text for a key and its result, with its line end. Raises OutputError."""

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


def _csv(*, raw: bool = False) -> LineFormat:
    from map_reduce.writers.csv_results import csv_result_formatter  # late: few jobs write CSV

    return csv_result_formatter(raw=raw)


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
