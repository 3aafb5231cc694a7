"""Checks, encodes and stages a batch of items, in a worker."""

from __future__ import annotations

import uuid
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, groupby
from operator import countOf, itemgetter
from typing import Any, NamedTuple

import msgspec

from map_reduce.errors import OutputError, did_you_mean, shown
from map_reduce.sql.columns import ANY_TYPE, Column
from map_reduce.sql.conversion import convert
from map_reduce.sql.encoding import encode_cells, join_cells
from map_reduce.sql.inference import Summary, summarize
from map_reduce.sql.staging import Staging
from map_reduce.sql.table import Table
from map_reduce.sql.values import UnfitValue, to_plain, to_plain_values
from map_reduce.writers.columns import (
    EMPTY_COLUMN,
    PIPELINE,
    ResultColumn,
    is_placeholder,
    name_columns,
    split_item,
)
from map_reduce.writers.frame_items import FRAME_HINT, is_frame_class

Layout = tuple[ResultColumn, ...]
"""The columns of one item."""

_NEW_COLUMN = Column(ANY_TYPE)


class Run(NamedTuple):
    """Consecutive rows that have the same columns, so that one statement can insert them.

    Attributes:
        data: the result of ``join_cells``.
    """

    names: Sequence[str]
    size: int
    data: Any


class Receipt(NamedTuple):
    """The proof that a batch has been staged.

    Attributes:
        names: the name of each of the batch's columns.
        summaries: each column's values, by name. It is empty if the table exists.
    """

    batch_id: str
    size: int
    names: dict[ResultColumn, str]
    summaries: dict[str, Summary]


@dataclass(frozen=True)
class StageBatch:
    """The function that ``Pipeline.write`` calls with each batch.

    Attributes:
        columns: the table's columns, or None if the commit will create the table.
        checks_nulls: whether to check NOT NULL here, so that a bad row can be skipped.
    """

    table: Table
    columns: dict[str, Column] | None
    staging: Staging
    checks_nulls: bool

    @property
    def __name__(self) -> str:
        """The function's name in errors and reports."""
        return "to_sql"

    def __call__(self, items: list[Any]) -> Receipt:
        layouts, cells = _split_into_columns(items)
        names = self._name_columns(cells)
        if self.checks_nulls:
            self._check_required_columns(names)
        summaries = {}
        encoded = {}
        for column, name in names.items():
            values, converted = self._convert(name, cells[column])
            if self.columns is None:
                summaries[name] = summarize(values)
            if self.checks_nulls and None in values:
                self._check_nulls(column, name, layouts, values)
            encoded[column] = encode_cells(converted, self.table.database.backend)
        runs = [*self._make_runs(layouts, names, encoded)]
        # Every call has its own id, so a repeated or late call cannot change a counted batch.
        batch_id = uuid.uuid4().hex
        self.staging.put(batch_id, zlib.compress(msgspec.msgpack.encode(runs), 1))
        return Receipt(batch_id, len(items), names, summaries)

    def _name_columns(self, cells: dict[ResultColumn, list[Any]]) -> dict[ResultColumn, str]:
        """Return the names of the columns to insert."""
        names = name_columns(cells, PIPELINE)
        existing = self.columns or {}
        # The None in ("a", None) can also stand for a row with other fields.
        return {
            column: name
            for column, name in names.items()
            if name in existing or not is_placeholder(column)
        }

    def _get_column(self, name: str) -> Column:
        if self.columns is None:
            return _NEW_COLUMN
        if name not in self.columns:
            raise OutputError(
                f"{self.table} has no column {name!r}{did_you_mean(name, self.columns)}. Add the "
                "column to the table, or remove it from the rows"
            )
        return self.columns[name]

    def _convert(self, name: str, cells: list[Any]) -> tuple[list[Any], list[Any]]:
        """Return a column's plain values, and the values to send."""
        own_type = self._get_column(name).type
        backend = self.table.database.backend
        try:
            values = to_plain_values(cells)
            return values, [
                None if value is None else convert(value, own_type, backend) for value in values
            ]
        except UnfitValue as error:
            # Search for the value only now, to keep the loop above fast.
            cell = next(cell for cell in cells if not self._fits(name, cell))
            raise OutputError(
                f"the column {name!r} of {self.table} cannot store {shown(cell)}: the value {error}"
            ) from None

    def _fits(self, name: str, cell: Any) -> bool:
        try:
            if (value := to_plain(cell)) is not None:
                convert(value, self._get_column(name).type, self.table.database.backend)
        except UnfitValue:
            return False
        return True

    def _check_required_columns(self, names: dict[ResultColumn, str]) -> None:
        for name, column in (self.columns or {}).items():
            if column.rejects_null and not column.has_default and name not in names.values():
                raise OutputError(
                    f"the column {name!r} of {self.table} is NOT NULL, but is missing"
                )

    def _check_nulls(
        self, column: ResultColumn, name: str, layouts: list[Layout], values: list[Any]
    ) -> None:
        described = self._get_column(name)
        if not described.rejects_null:
            return
        for layout, value in zip(layouts, values, strict=True):
            if value is None and (column in layout or not described.has_default):
                raise OutputError(f"the column {name!r} of {self.table} is NOT NULL, but is None")

    def _make_runs(
        self,
        layouts: list[Layout],
        names: dict[ResultColumn, str],
        encoded: dict[ResultColumn, list[Any]],
    ) -> Iterator[Run]:
        # A row must omit a column to get its default. All other missing cells can be NULL.
        with_default = [column for column in names if self._get_column(names[column]).has_default]
        omitted = {layout: {*with_default} - {*layout} for layout in dict.fromkeys(layouts)}
        start = 0
        for missing, group in groupby(layouts, omitted.__getitem__):
            size = len([*group])
            present = [column for column in names if column not in missing]
            if not present:
                raise OutputError(f"a row for {self.table} has only None. Give it named fields")
            rows = zip(*(encoded[column][start : start + size] for column in present), strict=True)
            data = join_cells(rows, self.table.database.backend)
            yield Run([names[column] for column in present], size, data)
            start += size


def decode_runs(staged: bytes) -> list[Run]:
    """Decode a staged batch. Raise zlib.error if it is incomplete or corrupt."""
    return [*map(Run._make, msgspec.msgpack.decode(zlib.decompress(staged)))]


def _split_into_columns(items: list[Any]) -> tuple[list[Layout], dict[ResultColumn, list[Any]]]:
    """Return each item's columns, and each column's cells, with None for a missing cell."""
    first = items[0]
    kinds = {*map(type, items)}
    are_dicts = kinds == {dict}
    # Most batches are dicts with the same keys, which need no Python call each.
    if are_dicts and first and countOf(map(tuple, items), tuple(first)) == len(items):
        layout, _ = split_item(first)
        cells = ([*map(itemgetter(key), items)] for key in first)
        return [layout] * len(items), dict(zip(layout, cells, strict=True))
    if frames := [*filter(is_frame_class, kinds)]:
        raise OutputError(
            f"to_sql() needs rows, but an item is a whole {frames[0].__name__}. {FRAME_HINT}"
        )
    rows = [*map(split_item, items)]
    layouts = [layout for layout, _ in rows]
    if (EMPTY_COLUMN,) in layouts:
        item = items[layouts.index((EMPTY_COLUMN,))]
        raise OutputError(f"to_sql() needs rows with at least one column, got {shown(item)}")
    fields = [dict(zip(*row, strict=True)) for row in rows]
    columns = dict.fromkeys(chain.from_iterable(layouts))
    return layouts, {column: [row.get(column) for row in fields] for column in columns}
