"""Defines which cells a task wants, and the form in which it gets them."""

from __future__ import annotations

import datetime
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from map_reduce.maps import Fields
from map_reduce.reducers.decimal_runs import to_decimal
from map_reduce.util.native_columns import CompiledCells
from map_reduce.util.written_numbers import EITHER, UNKNOWN

FIELDS_MAX = 16
"""How many cells of a row a scanner can pick."""

PLAIN_ROWS_MIN = 1 << 8
"""With fewer plain rows between two unusual ones, scanning them does not pay."""

# The kinds of cells, as in native/cells.h. Those from DATE on are coded as ints.
INT = 0
FLOAT = 1
TEXT = 2
BOOL = 4
DATE = 8
TIMESTAMPS = {"s": 9, "ms": 10, "us": 11}
DECIMAL = 128  # plus the number of decimal places

NUMBERS = {UNKNOWN: 1, ".": 1, ",": 2, EITHER: 3}
"""For each decimal mark, the texts that a scanner reads as numbers; as in native/cells.h."""

EPOCH = datetime.datetime(1970, 1, 1)
TIME_UNITS = {
    DATE: datetime.timedelta(days=1),
    TIMESTAMPS["s"]: datetime.timedelta(seconds=1),
    TIMESTAMPS["ms"]: datetime.timedelta(milliseconds=1),
    TIMESTAMPS["us"]: datetime.timedelta(microseconds=1),
}

ColumnRecords = tuple[Sequence[int], Sequence[Any], int]
"""Like ``NumberedRecords``, but the records can be :class:`ScannedRows`."""


class FigureFields(NamedTuple):
    """The columns of an ``aggregate`` by names. A scanner takes it like :class:`Fields`.

    Attributes:
        fields: the columns of the key; there can be none.
        is_single: whether the key is one cell, and not a tuple.
        values: the columns that the aggregates need.
    """

    fields: tuple[str, ...]
    is_single: bool
    values: tuple[str, ...]
    is_number: bool = False
    decimal: str = UNKNOWN
    separator: str | None = None

    @property
    def all(self) -> tuple[str, ...]:
        return *self.fields, *self.values


class WantedCells(NamedTuple):
    """The cells that a task needs of each row.

    Attributes:
        function: says which they are.
        scans: whether plain rows can come as :class:`ScannedRows`. This does not change which
            rows are bad.
    """

    function: Fields | FigureFields
    scans: bool

    @property
    def names(self) -> tuple[str, ...]:
        """The different names of the cells; () if one is given by its number."""
        fields = self.function.all
        return tuple(dict.fromkeys(fields)) if all(type(name) is str for name in fields) else ()

    @property
    def sole_names(self) -> tuple[str, ...]:
        """The names, if the other columns of Parquet and Arrow are left out without a check. For an
        ``aggregate``, a value in any column can make a row bad, as for other steps."""
        return () if isinstance(self.function, FigureFields) else self.names

    @property
    def roles(self) -> tuple[int, int]:
        """For a scanner: how many cells make the key, and which numbers the value can be."""
        function = self.function
        return len(function.fields), NUMBERS[function.decimal] if function.is_number else 0


class ScannedRows(Sequence[Any]):
    """Neighbouring rows of which only some cells were read: those from ``start`` up to ``end``.

    They count as records, but are grouped all at once. So iterating gives none to a map function,
    and an index gives a placeholder for messages.
    """

    def __init__(self, cells: CompiledCells, start: int = 0, end: int | None = None) -> None:
        self.cells = cells
        self.start = start
        self.end = len(cells) if end is None else end

    def __len__(self) -> int:
        return self.end - self.start

    def __iter__(self) -> Iterator[Any]:
        return iter(())

    def __getitem__(self, index: Any) -> Any:
        rows = range(self.start, self.end)[index]
        return ScannedRows(self.cells, rows.start, rows.stop) if isinstance(rows, range) else "…"


@lru_cache(maxsize=4096)  # days and quantities repeat
def decode_cell(kind: int, code: int) -> Any:
    """Return the date, time or Decimal that an int stands for."""
    if kind in TIME_UNITS:
        time = EPOCH + code * TIME_UNITS[kind]
        return time.date() if kind == DATE else time
    return to_decimal(code, kind - DECIMAL)
