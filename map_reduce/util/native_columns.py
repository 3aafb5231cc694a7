"""Describes the scanners of the compiled part, and its groups of cells (``native/cells.h``)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol


class CompiledCells(Protocol):
    """The key and the values of each of some rows."""

    def __len__(self) -> int: ...


Scanned = tuple[CompiledCells, int]
"""The cells of some plain rows, and the position after these rows."""


class CompiledGroups(Protocol):
    """The values of rows, grouped by their keys (``native/column_groups.c``).

    Lists have an item for each key, in the order of :meth:`keys`. Keys are the same if their types
    and their bytes are. So different keys can be equal in Python, such as 1 and 1.0.
    """

    def add(self, cells: CompiledCells, start: int, end: int, /) -> None:
        """Add the rows from ``start`` up to ``end``."""

    def choose(self, position: int, skips_none: bool, /) -> None:
        """Let the other methods see this value of each row. If None is skipped, :meth:`rows` still
        gives it, and a key without values has an empty list in place of any result but a count."""

    def keys(self) -> list[Any]:
        """Return the keys, in the order in which they came."""

    def rows(self, keys: list[Any], start: int, most: int, /) -> tuple[list[Any], list[Any]]:
        """Return the keys and the values of the next rows, in the order in which they came."""

    def values(self) -> list[list[Any]]:
        """Return all values."""

    def counts(self) -> list[int]:
        """Return the numbers of values."""

    def totals(self) -> list[int | tuple[Any, ...] | list[Any]]:
        """Return the exact sums: an int if the values are ints; the fields of a ``_Total``
        (``reducers/ready_made.py``) for floats of similar sizes, and for Decimals, which come as
        the fields of a ``DecimalRun`` (``reducers/decimal_runs.py``); else all values."""

    def best(self, count: int, largest: bool, /) -> list[list[Any]]:
        """Return the ``count`` smallest or largest values; equal ones keep their order. If the
        values cannot be compared in a plain way, or ``count`` is large, return all."""

    def ends(self, last: bool, /) -> list[Any]:
        """Return the first or the last value."""

    def distinct(self) -> list[list[Any]]:
        """Return the values without those that have the type and the bytes of an earlier one."""

    def held_bytes(self) -> int:
        """Return how much memory the groups need."""

    def clear(self) -> None:
        """Forget all rows."""

    def __len__(self) -> int:
        """Return the number of rows."""


class CompiledColumns(Protocol):
    """The functions of ``native/`` for columns.

    A scanner takes rows from ``start`` on, as long as they are plain. Its first arguments are the
    wanted fields, how many of them make the key, and whether those after these must be numbers.
    Text must be valid UTF-8.
    """

    def scan_lines(
        self, indexes: tuple[int, ...], keys: int, numbers: int, separator: bytes, data: bytes,
        start: int, /,
    ) -> Scanned:  # fmt: skip
        """Scan lines with fields. An empty separator means white space."""

    def scan_csv(
        self, indexes: tuple[int, ...], keys: int, numbers: int, separator: bytes,
        is_quoted: bool, skips_spaces: bool, width: int, headers: tuple[tuple[bytes, ...], ...],
        data: bytes, start: int, types: bytes = b"", /,
    ) -> Scanned:  # fmt: skip
        """Scan rows of CSV that have ``width`` cells, or any number for 0, and are no headers.
        ``types`` has two characters for each column (``native/typed_cells.h``)."""

    def scan_json(
        self, names: tuple[bytes, ...], keys: int, numbers: int, data: bytes, start: int, /
    ) -> Scanned:
        """Scan lines with JSON objects."""

    def scan_arrow(
        self, columns: tuple[Any, ...], keys: int, numbers: int, rows: int, start: int, /
    ) -> Scanned:
        """Scan arrays of Arrow, as ``readers/columns/arrow.py`` describes them."""

    def ColumnGroups(
        self, seeds: bytes, tuple_length: int, counts: bool, decode: Callable[[int, int], Any],
        width: int = 1, /,
    ) -> CompiledGroups:  # fmt: skip
        """Return empty groups.

        Args:
            seeds: 16 random bytes.
            tuple_length: of the keys; 0 if a key is a single cell.
            counts: whether each value is replaced by 1.
            decode: returns the value of a coded cell, given its kind and its int.
            width: how many values a row has.
        """


LazyColumn = tuple[str, Sequence[Any]]
"""A name, and the values."""


class RowIterator(Protocol):
    """The iterator of lazy rows. It knows how many are left."""

    def __next__(self) -> dict[str, Any]:
        """Make the next row."""

    def drain(self) -> int:
        """Skip the remaining rows in one step, and return their number."""

    def columns(self) -> tuple[LazyColumn, ...]:
        """Return all columns."""

    def narrow(self, columns: tuple[LazyColumn, ...], /) -> None:
        """From now on, give only these columns, and skip no rows."""

    def whole_row(self) -> dict[str, Any]:
        """Return the row that was given last, with all columns."""

    def kept_row(self) -> dict[str, Any] | None:
        """Do the same, but return None for a row that ``match`` would skip."""

    def match(
        self, key: tuple[LazyColumn, ...], table: dict[Any, Any], keeps_matches: bool, /
    ) -> None:
        """From now on, skip the rows whose key is not in the table, or those whose key is. A key of
        several columns is a tuple. Only keys of ints and texts are looked up."""


class CompiledRows(Protocol):
    """The functions of ``native/`` for rows of Arrow."""

    RowIterator: type[RowIterator]

    def arrow_values(
        self, kind: str, width: int, scale: int, made: type | None, offset: int, rows: int,
        valid: Any, items: Any, texts: tuple[Any, ...], /,
    ) -> Sequence[Any] | None:  # fmt: skip
        """Return the values of an array, as ``readers/tables/plain_columns.py`` describes it; None
        if a number is not plain. Each value is made when it is taken. Texts must be valid."""

    def LazyRows(self, columns: tuple[LazyColumn, ...], rows: int, /) -> Sequence[dict[str, Any]]:
        """Return a sequence that makes a new dict whenever a row is taken."""
