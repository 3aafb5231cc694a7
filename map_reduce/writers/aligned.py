"""Formats cells for display, and aligns them in columns."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from numbers import Number
from typing import Any

from map_reduce.writers.values import json_encoder

PADDING_MAX = 60
"""Maximum width to which a column is padded. Longer cells overflow instead of widening it."""

_NUMBER = re.compile(r"([-+]?\d+(\.\d*)?(e[-+]?\d+)?|nan|-?inf)?")
_encode_json = json_encoder(repr)


class TableColumn:
    """The width and alignment of a table column in terminal output."""

    def __init__(self, name: str) -> None:
        self.width = text_width(name)
        self._has_numbers = True

    def fit(self, texts: list[str], are_numbers: bool | None = None) -> None:
        """Widen the column to fit the given cells, and update its alignment.

        If ``are_numbers`` is None, the strings themselves determine whether the column is numeric.
        """
        self.width = max(self.width, min(PADDING_MAX, max(map(text_width, texts), default=0)))
        if self._has_numbers:
            matches = map(_NUMBER.fullmatch, texts)
            self._has_numbers = all(matches) if are_numbers is None else are_numbers

    def pad(self, text: str) -> str:
        padding = " " * (self.width - text_width(text))
        return padding + text if self._has_numbers else text + padding


def join_aligned(columns: Iterable[TableColumn], texts: Iterable[str]) -> str:
    """Pad each cell to its column's width, and join the cells into one line."""
    return "  ".join(map(TableColumn.pad, columns, texts)).rstrip()


def cell_text(cell: Any) -> str:
    """Convert a cell to a string. None becomes empty, and a list or dict becomes JSON."""
    if isinstance(cell, list | dict):
        try:
            return _encode_json(cell)
        except ValueError:
            # The value has no JSON form, so fall back to Python's notation.
            return str(cell)
    return "" if cell is None else str(cell)


def readable_text(cell: Any) -> str:
    """Format a cell for display, rounding floats and escaping control characters."""
    if isinstance(cell, float):
        return str(round(cell, 4)) if abs(cell) >= 1 else f"{cell:.4g}"
    text = cell_text(cell)
    if isinstance(cell, Number) or text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def text_width(text: str) -> int:
    """Return the display width of a string, in terminal columns."""
    if text.isascii():
        return len(text)
    wide = sum(unicodedata.east_asian_width(char) in "WF" for char in text)
    return len(text) + wide - sum(unicodedata.combining(char) > 0 for char in text)
