"""Formats cells for people, and aligns them in columns."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from numbers import Number
from typing import Any

from map_reduce.writers.values import json_encoder

PADDING_MAX = 60
"""A longer cell does not widen its column."""

_NUMBER = re.compile(r"([-+]?\d+(\.\d*)?(e[-+]?\d+)?|nan|-?inf)?")
_encode_json = json_encoder(repr)


class TableColumn:
    """The width and alignment of a column on a terminal."""

    def __init__(self, name: str) -> None:
        self.width = text_width(name)
        self._has_numbers = True

    def fit(self, texts: list[str], are_numbers: bool | None = None) -> None:
        """Make room for these cells. By default, their texts show whether they are numbers."""
        self.width = max(self.width, min(PADDING_MAX, max(map(text_width, texts), default=0)))
        if self._has_numbers:
            looks = map(_NUMBER.fullmatch, texts)
            self._has_numbers = all(looks) if are_numbers is None else are_numbers

    def pad(self, text: str) -> str:
        padding = " " * (self.width - text_width(text))
        return padding + text if self._has_numbers else text + padding


def join_aligned(columns: Iterable[TableColumn], texts: Iterable[str]) -> str:
    """Return a line of a table."""
    return "  ".join(map(TableColumn.pad, columns, texts)).rstrip()


def cell_text(cell: Any) -> str:
    """Return a cell as text: nothing for None, and JSON for a list or a dict."""
    if isinstance(cell, list | dict):
        try:
            return _encode_json(cell)
        except ValueError:  # for example, it contains NaN
            return str(cell)
    return "" if cell is None else str(cell)


def readable_text(cell: Any) -> str:
    """Return a cell for people: a float is rounded, and control characters are escaped."""
    if isinstance(cell, float):
        return str(round(cell, 4)) if abs(cell) >= 1 else f"{cell:.4g}"
    text = cell_text(cell)
    if isinstance(cell, Number) or text.isprintable():
        return text
    return "".join(sign if sign.isprintable() else ascii(sign)[1:-1] for sign in text)


def text_width(text: str) -> int:
    """Return the number of places that a text takes on a terminal."""
    if text.isascii():
        return len(text)
    wide = sum(unicodedata.east_asian_width(sign) in "WF" for sign in text)
    return len(text) + wide - sum(unicodedata.combining(sign) > 0 for sign in text)
