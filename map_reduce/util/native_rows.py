"""Describes the compiled code that makes rows of Arrow's columns (``native.py`` has the rest)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

LazyColumn = tuple[str, list[Any], Callable[[str], Any] | None]
"""A name, the values, and the function that makes the true value of each str among them."""


class RowIterator(Protocol):
    """The iterator of lazy rows. It knows how many are left."""

    def __next__(self) -> dict[str, Any]:
        """Make the next row."""

    def drain(self) -> int:
        """Skip the remaining rows in one step, and return their number."""

    def columns(self) -> tuple[LazyColumn, ...]:
        """Return all columns."""

    def narrow(self, columns: tuple[LazyColumn, ...], /) -> None:
        """From now on, give only these columns."""

    def whole_row(self) -> dict[str, Any]:
        """Return the row that was given last, with all columns."""

    def match(self, keys: list[Any], table: dict[Any, Any], keeps_matches: bool, /) -> None:
        """From now on, skip the rows whose key is not in the table, or those whose key is. ``keys``
        are the values of a column. Only ints and texts are looked up."""


class CompiledRows(Protocol):
    """The functions of ``native/`` for rows of Arrow."""

    RowIterator: type[RowIterator]

    def arrow_values(
        self, kind: str, width: int, scale: int, made: type | None, offset: int, rows: int,
        valid: Any, items: Any, texts: tuple[Any, ...], defers: bool, /,
    ) -> list[Any] | None:  # fmt: skip
        """Return the values of an array, as ``readers/tables/plain_columns.py`` describes it; None
        if one of them is not plain. ``defers``: decimals that seldom repeat may stay texts."""

    def LazyRows(self, columns: tuple[LazyColumn, ...], rows: int, /) -> Sequence[dict[str, Any]]:
        """Return a sequence that makes a new dict whenever a row is taken."""
