"""Writes staged batches into a table, as part of an open transaction.

A load with a key first collects its rows in a temporary *work table*, and merges the rows of each
key. It then updates the rows whose key exists, and inserts the others. The databases' own upserts
do not fit: they check NOT NULL before they look for the key, and MySQL's matches any unique column.

The work table has a column for each loaded column. If some rows omit a column, the work table also
has a flag that says which rows have it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from typing import Any, NamedTuple

import sqlalchemy as sa

from map_reduce.errors import OutputError
from map_reduce.sql.columns import Column
from map_reduce.sql.staged_batch import ReadBatches, StagedBatch

WORK_TABLE = "_map_reduce_rows"
POSITION = "_map_reduce_position"


class TableName(NamedTuple):
    """A table's name, and the form for a statement that is executed without parameters."""

    schema: str | None
    name: str
    quoted: str

    def __repr__(self) -> str:
        prefix = "" if self.schema is None else f"{self.schema}."
        return f"the table {prefix + self.name!r}"


class LoadedColumn(NamedTuple):
    """A column that at least one of a load's rows has.

    Attributes:
        number: the column's number in the work table.
        work_name: the column's name in the work table.
        cell: that name, quoted.
        is_optional: whether other rows omit the column.
    """

    name: str
    quoted: str
    number: int
    work_name: str
    cell: str
    described: Column
    is_optional: bool
    is_key: bool

    @property
    def flag(self) -> str:
        return f"_map_reduce_has{self.number}"

    def select_or(self, fallback: str, source: str = "given") -> str:
        """Return the SQL for the value in a work table's row, or ``fallback`` if it is omitted."""
        value = f"{source}.{self.cell}"
        if not self.is_optional:
            return value
        return f"CASE WHEN {source}.{self.flag} THEN {value} ELSE {fallback} END"


class Changes(NamedTuple):
    """The numbers of the target's rows that a load with a key has written."""

    inserted: int = 0
    updated: int = 0
    deleted: int = 0


class Writer:
    """Changes one table. Its statements call the table ``target``, and the work table ``given``.

    Attributes:
        temporary_options: the options of a temporary table.
        trial_key: the start of the definition of the table for :meth:`try_rows`.
    """

    temporary_options = ""
    trial_key = ""

    def __init__(
        self,
        connection: sa.Connection,
        quote: Callable[[str], str],
        table: TableName,
        columns: Sequence[LoadedColumn] = (),
    ) -> None:
        self._connection = connection
        self._quote = quote
        self._table = table
        self._columns = columns
        self._key = [column for column in columns if column.is_key]
        self._others = [column for column in columns if not column.is_key]
        self._optional = [column for column in columns if column.is_optional]

    def delete_all(self) -> None:
        # TRUNCATE would commit in MySQL, and show an empty table to PostgreSQL's snapshots.
        self._run(f"DELETE FROM {self._table.quoted}")

    def append(self, read_batches: ReadBatches) -> None:
        """Insert all rows, in their order."""
        for batch in read_batches():
            self._insert(self._table.quoted, batch)

    def upsert(self, read_batches: ReadBatches, *, deletes_absent: bool = False) -> Changes:
        """Update the rows whose key exists and whose values differ, and insert the new keys.

        Args:
            deletes_absent: whether to delete the rows whose key is not given, which follows the
                table's foreign keys. There can then be no batches, and only the key's columns.
        """
        raise NotImplementedError

    def try_rows(
        self, declarations: Mapping[str, str], key: Sequence[str], batch: StagedBatch
    ) -> None:
        """Insert rows into a temporary table whose columns have these types, and no constraints."""
        columns = ", ".join(
            f"{self._quote(name)} {declarations[name]} NULL" for name in batch.names
        )
        definition = f"({self.trial_key}{columns}) {self.temporary_options}"
        self._run(f"CREATE TEMPORARY TABLE {WORK_TABLE} {definition}")
        self._insert(WORK_TABLE, batch)

    @staticmethod
    def is_bad_value(error: BaseException) -> bool:
        """Return whether a driver's error from :meth:`try_rows` rejects one of the values."""
        return False

    def _insert(self, table: str, batch: StagedBatch, suffix: str = "") -> None:
        """Insert a batch's rows in their order. ``suffix`` is a clause after the values."""
        raise NotImplementedError

    def _run(self, statement: str, *parameters: Sequence[Any]) -> list[Any]:
        """Execute a statement on the driver's own cursor, and return its rows."""
        cursor: Any = self._connection.connection.cursor()
        with closing(cursor):
            cursor.execute(statement, *parameters)
            return [*cursor.fetchall()] if cursor.description else []

    def _check_width(self, columns_max: int, flag_width: int = 1) -> None:
        """Raise OutputError if the statements of a load with a key would have too many columns.

        Args:
            flag_width: the number of additional columns for each optional column.
        """
        free = columns_max - len(self._columns)
        if self._optional and len(self._optional) * flag_width > free:
            raise OutputError(
                f"a load with a key cannot merge these rows, so {self._table} is unchanged: "
                f"{len(self._optional)} of their {len(self._columns)} columns are missing in some "
                f"rows, and the limit is {max(free // flag_width, 0)}. Give all rows the same "
                "columns, or divide the columns among several loads"
            )

    def _fill_work_table(self, batches: Iterable[StagedBatch], suffix: str = "") -> None:
        cells = {column.name: column.work_name for column in self._columns}
        flags = [column.flag for column in self._optional]
        for batch in batches:
            rows = batch.rows
            if flags:
                marks = {one: self._mark_given(batch, one) for one in set(batch.omitted)}
                rows = [row + marks[one] for row, one in zip(rows, batch.omitted, strict=True)]
            names = [*(cells[name] for name in batch.names), *flags]
            self._insert(WORK_TABLE, StagedBatch.without_omissions(names, rows), suffix)

    def _mark_given(self, batch: StagedBatch, omitted: tuple[int, ...]) -> Any:
        """Return the flags to append to a row that omits these columns."""
        given = {name for index, name in enumerate(batch.names) if index not in omitted}
        return tuple(int(column.name in given) for column in self._optional)

    def _match_key(self) -> str:
        return " AND ".join(f"target.{one.quoted} = given.{one.cell}" for one in self._key)

    def _is_new(self) -> str:
        """Return the condition for a row of the work table whose key does not exist."""
        existing = f"SELECT 1 FROM {self._table.quoted} AS target WHERE {self._match_key()}"
        return f"NOT EXISTS ({existing})"

    def _assign_given(self, prefix: str = "") -> str:
        """Return the assignments of the update."""
        return ", ".join(
            f"{prefix}{column.quoted} = {column.select_or(f'target.{column.quoted}')}"
            for column in self._others
        )
