"""Describes which cells a task needs from each row, and how scanners return them."""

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
"""Maximum number of cells that a scanner can extract from a row."""

PLAIN_ROWS_MIN = 1 << 8
"""Minimum number of consecutive simple rows for which the C scanner is worth using."""

# Cell kinds, which must match native/cells.h. DATE and later kinds are encoded as integers.
INT = 0
FLOAT = 1
TEXT = 2
BOOL = 4
DATE = 8
TIMESTAMPS = {"s": 9, "ms": 10, "us": 11}
# The kind of a decimal cell is this base value plus the number of decimal places.
DECIMAL = 128

NUMBERS = {UNKNOWN: 1, ".": 1, ",": 2, EITHER: 3}
"""Maps each decimal mark to the scanner's code for the number syntax (see native/cells.h)."""

EPOCH = datetime.datetime(1970, 1, 1)
TIME_UNITS = {
    DATE: datetime.timedelta(days=1),
    TIMESTAMPS["s"]: datetime.timedelta(seconds=1),
    TIMESTAMPS["ms"]: datetime.timedelta(milliseconds=1),
    TIMESTAMPS["us"]: datetime.timedelta(microseconds=1),
}

ColumnRecords = tuple[Sequence[int], Sequence[Any], int]
"""Like ``NumberedRecords``, but the records can be :class:`ScannedRows`."""


class AggregateFields(NamedTuple):
    """The names of the columns that an ``aggregate`` reads. Scanners use it like :class:`Fields`.

    Attributes:
        fields: the key columns, which can be empty.
        is_single: whether the key is a single cell rather than a tuple.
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


class CellSelection(NamedTuple):
    """The cells that a task needs from each row.

    Attributes:
        function: the object that lists the cells.
        scans: whether simple rows can be returned as :class:`ScannedRows`. This does not affect
            which rows are bad records.
    """

    function: Fields | AggregateFields
    scans: bool

    @property
    def names(self) -> tuple[str, ...]:
        """The distinct column names, or () if any column is specified by number."""
        fields = self.function.all
        return tuple(dict.fromkeys(fields)) if all(type(name) is str for name in fields) else ()

    @property
    def projected_columns(self) -> tuple[str, ...]:
        """The only columns to read from a Parquet or Arrow file, or () if all must be validated.

        This is empty for an ``aggregate``, where a value in any column can make a row a bad record,
        as it can in other steps.
        """
        return () if isinstance(self.function, AggregateFields) else self.names

    @property
    def roles(self) -> tuple[int, int]:
        """Two scanner arguments: the number of key cells, and the code of the number format."""
        function = self.function
        return len(function.fields), NUMBERS[function.decimal] if function.is_number else 0


class ScannedRows(Sequence[Any]):
    """Consecutive rows, from ``start`` to ``end``, of which only some cells were read.

    The rows count as records, but are grouped in bulk. Iteration therefore yields nothing to a map
    function, and indexing returns a placeholder for use in messages.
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


# The cache helps because dates and quantities repeat often.
@lru_cache(maxsize=4096)
def decode_cell(kind: int, code: int) -> Any:
    """Return the date, datetime or Decimal that a scanner has encoded as an integer."""
    if kind in TIME_UNITS:
        time = EPOCH + code * TIME_UNITS[kind]
        return time.date() if kind == DATE else time
    return to_decimal(code, kind - DECIMAL)
