"""Type declarations for the C extension's column scanners and groups (``native/cells.h``)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol


class CompiledCells(Protocol):
    """A batch of scanned rows, with the key and values of each row stored in C."""

    def __len__(self) -> int: ...


Scanned = tuple[CompiledCells, int]
"""A scanner's result: the cells of the rows that it parsed, and the position after those rows."""


class CompiledGroups(Protocol):
    """Row values grouped by key, stored in C (``native/column_groups.c``).

    Methods that return a list return one item per key, in the order of :meth:`keys`. Keys are
    compared by type and bytes, so two distinct keys can be equal in Python, such as 1 and 1.0.
    """

    def add(self, cells: CompiledCells, start: int, end: int, /) -> None:
        """Add the rows from index ``start`` up to, but not including, ``end``."""

    def choose(self, position: int, skips_none: bool, /) -> None:
        """Select the value column that the other methods operate on.

        With ``skips_none``, all methods except :meth:`rows` ignore None. A key that has no other
        values then gets an empty list in place of every result except its count.
        """

    def keys(self) -> list[Any]:
        """Return the keys in insertion order."""

    def rows(self, keys: list[Any], start: int, most: int, /) -> tuple[list[Any], list[Any]]:
        """Return the keys and values of up to ``most`` rows from ``start``, in insertion order."""

    def values(self) -> list[list[Any]]:
        """Return the list of values for each key."""

    def counts(self) -> list[int]:
        """Return the number of values for each key."""

    def totals(self) -> list[int | tuple[Any, ...] | list[Any]]:
        """Return the exact sum of each key's values.

        The sum of ints is an int. For Decimals, and for floats of similar magnitude, it is a tuple
        with the fields of a ``_Total`` (``reducers/ready_made.py``), in which Decimals appear as
        the fields of a ``DecimalRun`` (``reducers/decimal_runs.py``). In all other cases, the key's
        values are returned as a list instead.
        """

    def best(self, count: int, largest: bool, /) -> list[list[Any]]:
        """Return each key's ``count`` smallest or largest values. Equal values keep their order.

        Return all of a key's values if they cannot be compared in C, or if ``count`` is large.
        """

    def ends(self, last: bool, /) -> list[Any]:
        """Return each key's first value, or its last value if ``last`` is true."""

    def distinct(self) -> list[list[Any]]:
        """Return each key's values without duplicates, comparing them by type and bytes."""

    def held_bytes(self) -> int:
        """Return the memory used by the groups, in bytes."""

    def clear(self) -> None:
        """Remove all rows."""

    def __len__(self) -> int:
        """Return the number of rows."""


class CompiledColumns(Protocol):
    """The C extension's functions for scanning and grouping columns.

    A scanner parses rows from ``start`` until it meets a row that is not plain. Its first three
    arguments are the fields to extract, how many of these form the key, and whether the remaining
    fields must be numbers. Text must be valid UTF-8.
    """

    def scan_lines(
        self, indexes: tuple[int, ...], keys: int, numbers: int, separator: bytes, data: bytes,
        start: int, /,
    ) -> Scanned:  # fmt: skip
        """Scan lines of delimited fields. An empty separator splits at whitespace."""

    def scan_csv(
        self, indexes: tuple[int, ...], keys: int, numbers: int, separator: bytes,
        is_quoted: bool, skips_spaces: bool, width: int, headers: tuple[tuple[bytes, ...], ...],
        data: bytes, start: int, types: bytes = b"", /,
    ) -> Scanned:  # fmt: skip
        """Scan CSV rows, stopping at a header or at a row that does not have ``width`` cells.

        A ``width`` of 0 allows any number of cells. ``types`` has two characters per column
        (``native/typed_cells.h``).
        """

    def scan_json(
        self, names: tuple[bytes, ...], keys: int, numbers: int, data: bytes, start: int, /
    ) -> Scanned:
        """Scan lines that each contain a JSON object."""

    def scan_arrow(
        self, columns: tuple[Any, ...], keys: int, numbers: int, rows: int, start: int, /
    ) -> Scanned:
        """Scan Arrow arrays, in the form that ``readers/columns/arrow.py`` describes."""

    def scan_pairs(
        self, fields: tuple[Any, ...], keys: int, is_single: bool, pairs: Iterator[Any], /
    ) -> tuple[CompiledCells, tuple[Any, ...]]:
        """Scan the pairs of an ``aggregate``, each of which has a key and a tuple of values.

        Only the length of ``fields`` matters. The key is a tuple unless ``is_single`` is true.
        Return the cells, and a tuple that is empty or holds the first pair that is not plain.
        """

    def ColumnGroups(
        self, seeds: bytes, tuple_length: int, counts: bool, decode: Callable[[int, int], Any],
        width: int = 1, /,
    ) -> CompiledGroups:  # fmt: skip
        """Create an empty set of groups.

        Args:
            seeds: 16 random bytes for the hash function.
            tuple_length: the length of each key tuple, or 0 if a key is a single cell.
            counts: whether to replace each value with 1.
            decode: returns the value of an encoded cell, given its kind and its integer code.
            width: the number of values per row.
        """


LazyColumn = tuple[str, Sequence[Any]]
"""A column's name and its sequence of values."""


class RowIterator(Protocol):
    """An iterator that builds row dicts on demand, and knows how many rows remain."""

    def __next__(self) -> dict[str, Any]:
        """Build and return the next row."""

    def drain(self) -> int:
        """Skip all remaining rows, and return how many there were."""

    def columns(self) -> tuple[LazyColumn, ...]:
        """Return all columns."""

    def narrow(self, columns: tuple[LazyColumn, ...], /) -> None:
        """Restrict subsequent rows to the given columns, and stop skipping rows."""

    def whole_row(self) -> dict[str, Any]:
        """Return the most recently yielded row with all of its columns."""

    def kept_row(self) -> dict[str, Any] | None:
        """Like :meth:`whole_row`, but return None for a row that :meth:`match` would skip."""

    def match(
        self, key: tuple[LazyColumn, ...], table: dict[Any, Any], keeps_matches: bool, /
    ) -> None:
        """Filter subsequent rows by whether their key is in ``table``.

        Keep the matching rows if ``keeps_matches`` is true, and otherwise the other rows. A
        multi-column key is a tuple. Only keys that consist of ints and strings are looked up.
        """


class CompiledRows(Protocol):
    """The C extension's functions for reading Arrow data as rows."""

    RowIterator: type[RowIterator]

    def arrow_values(
        self, kind: str, width: int, scale: int, made: type | None, offset: int, rows: int,
        valid: Any, items: Any, texts: tuple[Any, ...], /,
    ) -> Sequence[Any] | None:  # fmt: skip
        """Return a lazy sequence of an Arrow array's values, or None if a number is not plain.

        ``readers/tables/plain_columns.py`` describes the arguments. Each Python object is created
        on access. Strings must be valid UTF-8.
        """

    def LazyRows(self, columns: tuple[LazyColumn, ...], rows: int, /) -> Sequence[dict[str, Any]]:
        """Return a sequence of rows that builds a new dict on each access."""
