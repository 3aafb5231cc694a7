"""Writes rows into a table of SQLite."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import cached_property, partial
from typing import Any

import sqlalchemy as sa

from map_reduce.sql.backends.writer import WORK_TABLE, TableName, Writer
from map_reduce.sql.staged_batch import ReadBatches, StagedBatch

_UNIQUE_COLUMNS = sa.text(
    "SELECT list.name, info.name, info.coll FROM pragma_index_list(:name, :schema) AS list, "
    'pragma_index_xinfo(list.name, :schema) AS info WHERE list."unique" AND NOT list.partial '
    "AND info.key "
    # An INTEGER PRIMARY KEY has no index.
    "UNION ALL SELECT '', name, 'BINARY' FROM pragma_table_info(:name, :schema) WHERE pk"
)

_HAS_CONFLICT_CLAUSE = sa.text(
    "SELECT count(*) FROM sqlite_master WHERE type = 'table' AND name = :name COLLATE NOCASE "
    "AND upper(sql) GLOB '*[^A-Z_]CONFLICT[^A-Z_]*'"
)

_FOREIGN_KEYS = sa.text('SELECT "table" = :name COLLATE NOCASE FROM pragma_foreign_key_list(:name)')

_COLUMNS_MAX = 2000


class SqliteWriter(Writer):
    """The writer for SQLite.

    SQLite only counts the violations of foreign keys, so a repaired old violation cancels a new one
    that is checked at the same time. The writer therefore checks each row on its own if it can.
    """

    position = "given.rowid"

    def append(self, read_batches: ReadBatches) -> None:
        self._write_in_any_order(partial(super().append, read_batches))

    def upsert(self, read_batches: ReadBatches) -> None:
        self._check_width(_COLUMNS_MAX)
        # The work table gets each column's affinity, so both tables convert a key in the same way.
        fields = [f"{column.quoted} AS {column.cell}" for column in self._columns]
        fields += (f"0 AS {column.flag}" for column in self._optional)
        self._run(
            f"CREATE TEMPORARY TABLE {WORK_TABLE} AS SELECT {', '.join(fields)} "
            f"FROM {self._table.quoted} LIMIT 0"
        )
        key = ", ".join(self._collated_key.values())
        self._run(f"CREATE UNIQUE INDEX {WORK_TABLE}_key ON {WORK_TABLE} ({key})")
        merge = self._merge_repeated_key("excluded.{}")
        self._fill_work_table(read_batches(), f"ON CONFLICT ({key}) DO UPDATE SET {merge}")
        self._write_in_any_order(self._apply_work_table)

    def _apply_work_table(self) -> None:
        by_row = f" AND {self.position} = ?" if self._foreign_keys else ""
        run = self._run_for_each_row if by_row else self._run
        # A table's ON CONFLICT REPLACE would delete another row. The override is used only if it
        # is needed, because it also applies to the statements of triggers.
        has_clause = self._connection.scalar(_HAS_CONFLICT_CLAUSE, {"name": self._table.name})
        override = " OR ABORT" if has_clause else ""
        if self._others:
            run(
                f"UPDATE{override} {self._table.quoted} AS target SET {self._assign_given()} "
                f"FROM {WORK_TABLE} AS given WHERE {self._match_key()}{by_row}"
            )
        for statement in self._list_inserts(f"INSERT{override}", by_row):
            run(statement)

    def _run_for_each_row(self, statement: str) -> None:
        """Execute a statement with the position of each of the work table's rows."""
        [[count]] = self._run(f"SELECT count(*) FROM {WORK_TABLE}")
        cursor: Any = self._connection.connection.cursor()
        with closing(cursor):
            cursor.executemany(statement, zip(range(1, count + 1)))

    def _write_in_any_order(self, write: Callable[[], None]) -> None:
        """Call a function. If a row can refer to a later row, repeat it with deferred checks."""
        if not any(self._foreign_keys):
            write()
            return
        integrity_error = self._connection.dialect.loaded_dbapi.IntegrityError
        self._run("SAVEPOINT map_reduce_attempt")
        try:
            write()
        except integrity_error as error:
            if "FOREIGN KEY" not in str(error):
                raise
        else:
            return
        self._run("ROLLBACK TO map_reduce_attempt")
        self._run("PRAGMA defer_foreign_keys = ON")
        write()
        check = f"PRAGMA foreign_key_check({self._quote(self._table.name)})"
        if orphan := self._connection.exec_driver_sql(check).first():
            raise integrity_error(
                f"FOREIGN KEY constraint failed: a row refers to a missing row of {orphan.parent!r}"
            )

    @cached_property
    def _foreign_keys(self) -> list[bool]:
        """For each column of a foreign key, whether it refers to the table itself."""
        return [*map(bool, self._connection.scalars(_FOREIGN_KEYS, {"name": self._table.name}))]

    @cached_property
    def _collated_key(self) -> dict[str, str]:
        """For each column of the key, its cell with the collation of the table's unique index."""
        names = {column.name for column in self._key}
        indexes = find_unique_indexes(self._connection, self._table)
        index = next(index for index in indexes if {*index} == names)
        return {one.quoted: f"{one.cell} COLLATE {index[one.name]}" for one in self._key}

    def _match_key(self) -> str:
        pairs = self._collated_key.items()
        return " AND ".join(f"target.{name} = given.{cell}" for name, cell in pairs)

    def _insert(self, table: str, batch: StagedBatch, suffix: str = "") -> None:
        statements: dict[tuple[int, ...], str] = {}
        cursor: Any = self._connection.connection.cursor()
        with closing(cursor):
            for present, rows in batch.iter_runs():
                if (columns := tuple(present)) not in statements:
                    names = ", ".join(self._quote(batch.names[index]) for index in present)
                    marks = ", ".join("?" * len(present))
                    statements[columns] = f"INSERT INTO {table} ({names}) VALUES ({marks}) {suffix}"
                values = rows
                if len(present) < len(batch.names):
                    values = [[row[index] for index in present] for row in rows]
                cursor.executemany(statements[columns], values)


def find_unique_indexes(connection: sa.Connection, table: TableName) -> list[dict[str, str]]:
    """Return the columns of each unique index, with their collations."""
    indexes: dict[str, dict[str, str]] = {}
    names = {"name": table.name, "schema": table.schema or "main"}
    for index, column, collation in connection.execute(_UNIQUE_COLUMNS, names):
        indexes.setdefault(index, {})[column] = collation
    return [*indexes.values()]
