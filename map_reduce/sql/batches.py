"""Checks, encodes and stages a batch of items, in a worker."""

from __future__ import annotations

import uuid
from dataclasses import dataclass
from itertools import chain
from operator import countOf, itemgetter
from typing import Any, NamedTuple

from map_reduce.errors import OutputError, did_you_mean, shown
from map_reduce.sql.columns import Column
from map_reduce.sql.conversion import convert_column
from map_reduce.sql.inference import Summary, summarize
from map_reduce.sql.staged_batch import StagedBatch
from map_reduce.sql.staging import Staging
from map_reduce.sql.table import Table
from map_reduce.sql.trial import try_batch
from map_reduce.sql.values import UnfitValue, to_plain_values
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


class Receipt(NamedTuple):
    """The proof that a batch has been staged.

    Attributes:
        names: the name of each of the batch's columns.
        summaries: each column's values, by name. It is empty if the table exists.
        omitted: the columns that some of the batch's rows omit, if that differs from NULL.
    """

    batch_id: str
    size: int
    names: dict[ResultColumn, str]
    summaries: dict[str, Summary]
    omitted: frozenset[str] = frozenset()


@dataclass(frozen=True)
class StageBatch:
    """The function that ``Pipeline.write`` calls with each batch.

    Attributes:
        columns: the table's columns, or None if the commit will create the table.
        checks_nulls: whether bad rows are skipped, so that all checks must happen here instead of
            in the commit.
    """

    table: Table
    columns: dict[str, Column] | None
    staging: Staging
    checks_nulls: bool
    key: tuple[str, ...] = ()

    @property
    def __name__(self) -> str:
        """The function's name in errors and reports."""
        return "to_sql"

    def __call__(self, items: list[Any]) -> Receipt:
        backend = self.table.database.rules
        layouts, cells = _split_into_columns(items)
        names = self._name_columns(cells)
        self._check_required_columns(names)
        summaries = {}
        encoded = {}
        for column, name in names.items():
            values, converted = self._convert(name, cells[column])
            if self.columns is None:
                summaries[name] = summarize(values)
            self._check_nulls(column, name, layouts, values)
            encoded[name] = backend.encode_cells(converted)
        omitted = self._list_omissions(layouts, names)
        batch = StagedBatch([*encoded], backend.encode_rows(encoded.values()), omitted)
        data = batch.to_bytes()
        # SQLite accepts any value that has passed the checks above.
        if self.checks_nulls and not self.table.database.path:
            self._ask_server(encoded, omitted, summaries)
        # Every call has its own id, so a repeated or late call cannot change a counted batch.
        batch_id = uuid.uuid4().hex
        self.staging.put(batch_id, data)
        omitted_names = frozenset(batch.names[index] for one in set(omitted) for index in one)
        return Receipt(batch_id, len(items), names, summaries, omitted_names)

    def _name_columns(self, cells: dict[ResultColumn, list[Any]]) -> dict[ResultColumn, str]:
        """Return the names of the columns to insert."""
        names = name_columns(cells, PIPELINE)
        existing = self.columns or {}
        # The None in ("a", None) can also stand for a row with other fields.
        given = {
            column: name
            for column, name in names.items()
            if name in existing or not is_placeholder(column)
        }
        # A row's generated value is outdated as soon as a step changes the columns behind it.
        generated = {name for name, one in existing.items() if one.is_generated} - {*self.key}
        return {column: name for column, name in given.items() if name not in generated} or given

    def _get_column(self, name: str) -> Column:
        if self.columns is None:
            return self.table.database.rules.new_column
        if name not in self.columns:
            raise OutputError(
                f"{self.table} has no column {name!r}{did_you_mean(name, self.columns)}. Add the "
                "column to the table, or remove it from the rows"
            )
        return self.columns[name]

    def _convert(self, name: str, cells: list[Any]) -> tuple[list[Any], list[Any]]:
        """Return a column's plain values, and the values to send."""
        try:
            return self._convert_or_reject(name, cells)
        except UnfitValue:
            # Search for the value only now, to keep the conversion of a whole column fast.
            for cell in cells:
                self._check_cell(name, cell)
            raise

    def _convert_or_reject(self, name: str, cells: list[Any]) -> tuple[list[Any], list[Any]]:
        backend, column = self.table.database.rules, self._get_column(name).type
        # A database without NaN gets NULL, even for a NaN from another database.
        kind = column.kind if backend.has_nan or column.kind == "JSON" else ""
        values = to_plain_values(cells, kind)
        converted = convert_column(values, column)
        backend.check_values(converted)
        return values, converted

    def _check_cell(self, name: str, cell: Any) -> None:
        try:
            self._convert_or_reject(name, [cell])
        except UnfitValue as error:
            raise OutputError(
                f"the column {name!r} of {self.table} cannot store {shown(cell)}: the value {error}"
            ) from None

    def _check_required_columns(self, names: dict[ResultColumn, str]) -> None:
        for name in self.key:
            if name not in names.values():
                raise OutputError(
                    f"a row for {self.table} has no key, because it has no column {name!r}"
                    f"{did_you_mean(name, names.values())}"
                )
        # Only the commit knows whether a row with a key is an update, which can omit any column.
        if self.key or not self.checks_nulls:
            return
        for name, column in (self.columns or {}).items():
            if column.rejects_null and not column.has_default and name not in names.values():
                raise OutputError(
                    f"the column {name!r} of {self.table} is NOT NULL, but is missing"
                )

    def _check_nulls(
        self, column: ResultColumn, name: str, layouts: list[Layout], values: list[Any]
    ) -> None:
        if name in self.key and None in values:
            raise OutputError(
                f"a row for {self.table} has no key, because its {name!r} is missing or None"
            )
        described = self._get_column(name)
        is_checked = described.hides_null or (self.checks_nulls and described.rejects_null)
        if not (is_checked and None in values):
            return
        can_omit = self._distinguishes_omission(name)
        for layout, value in zip(layouts, values, strict=True):
            if value is None and (column in layout or not can_omit):
                raise OutputError(f"the column {name!r} of {self.table} is NOT NULL, but is None")

    def _distinguishes_omission(self, name: str) -> bool:
        """Return whether omitting a column differs from passing NULL."""
        return bool(self.key) or self._get_column(name).has_default

    def _list_omissions(
        self, layouts: list[Layout], names: dict[ResultColumn, str]
    ) -> list[tuple[int, ...]]:
        """Return the value of ``StagedBatch.omitted``."""
        # Hashing a layout is slow, and most rows share theirs with other rows.
        distinct = dict(zip(map(id, layouts), layouts, strict=True))
        omitted = {}
        for identity, layout in distinct.items():
            omitted[identity] = tuple(
                index
                for index, (column, name) in enumerate(names.items())
                if column not in layout and self._distinguishes_omission(name)
            )
            if len(omitted[identity]) == len(names):
                raise OutputError(f"a row for {self.table} has only None. Give it named fields")
        return [*map(omitted.__getitem__, map(id, layouts))]

    def _ask_server(
        self,
        encoded: dict[str, list[Any]],
        omitted: list[tuple[int, ...]],
        summaries: dict[str, Summary],
    ) -> None:
        """Raise OutputError if the server rejects one of the values."""
        # Mixed types fail the commit, because no single row is to blame for them.
        if any(summary.common_kind is None for summary in summaries.values()):
            return
        columns = []
        for index, cells in enumerate(encoded.values()):
            # A type can reject NULL, so another row's value stands in for an omitted one.
            pairs = [*zip(cells, omitted, strict=True)]
            filler = next(cell for cell, missing in pairs if index not in missing)
            columns.append([filler if index in missing else cell for cell, missing in pairs])
        rows = self.table.database.rules.encode_rows(columns)
        batch = StagedBatch.without_omissions([*encoded], rows)
        try_batch(self.table, self.columns or summaries, self.key, batch)


def _split_into_columns(items: list[Any]) -> tuple[list[Layout], dict[ResultColumn, list[Any]]]:
    """Return each item's columns, and each column's cells, with None for a missing cell."""
    kinds = {*map(type, items)}
    if kinds == {dict} and all(items) and (split := _split_dicts(items)):
        return split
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


def _split_dicts(
    rows: list[dict[Any, Any]],
) -> tuple[list[Layout], dict[ResultColumn, list[Any]]] | None:
    """Split dicts without a Python call for each, or return None if their keys do not allow it."""
    keys = [*map(tuple, rows)]
    if countOf(keys, keys[0]) == len(rows):
        layout, _ = split_item(rows[0])
        cells = ([*map(itemgetter(key), rows)] for key in keys[0])
        return [layout] * len(rows), dict(zip(layout, cells, strict=True))
    distinct = dict.fromkeys(keys)
    # Different keys of other types can be equal, or have the same name.
    if {*map(type, chain.from_iterable(distinct))} != {str}:
        return None
    layouts = {one: split_item(dict.fromkeys(one))[0] for one in distinct}
    columns = dict(chain.from_iterable(map(zip, layouts.values(), layouts)))
    by_column = {column: [row.get(key) for row in rows] for column, key in columns.items()}
    return [*map(layouts.__getitem__, keys)], by_column
