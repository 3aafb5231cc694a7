"""Writes rows into a table of SQLite."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import cached_property, partial
from typing import Any, TypeVar

import sqlalchemy as sa

from map_reduce.errors import OutputError
from map_reduce.sql.backends.sqlite_keys import find_two_spellings
from map_reduce.sql.backends.stepwise_writer import DIFFERS, ForeignKey, StepwiseWriter
from map_reduce.sql.backends.writer import WORK_TABLE, Changes, LoadedColumn, TableName
from map_reduce.sql.staged_batch import ReadBatches, StagedBatch

T = TypeVar("T")

_UNIQUE_COLUMNS = sa.text(
    "SELECT list.name, info.name, info.coll FROM pragma_index_list(:name, :schema) AS list, "
    'pragma_index_xinfo(list.name, :schema) AS info WHERE list."unique" AND NOT list.partial '
    "AND info.key "
    # An INTEGER PRIMARY KEY has no index.
    "UNION ALL SELECT '', name, 'BINARY' FROM pragma_table_info(:name, :schema) WHERE pk"
)

_DEFINITION = sa.text(
    "SELECT sql FROM sqlite_master WHERE type = 'table' AND name = :name COLLATE NOCASE"
)

_CONFLICT_CLAUSE = re.compile(r"\bON\s+CONFLICT\s+(IGNORE|REPLACE)\b", re.IGNORECASE)

# A foreign key without the parent's columns refers to its primary key.
_FOREIGN_KEYS = sa.text(
    'SELECT child.name, id, parent.name, "from", COALESCE("to", (SELECT info.name FROM '
    "pragma_table_info(parent.name) AS info WHERE pk = seq + 1)), on_delete, on_update "
    "FROM sqlite_master AS child, pragma_foreign_key_list(child.name) "
    "LEFT JOIN sqlite_master AS parent ON parent.type = 'table' "
    'AND parent.name = "table" COLLATE NOCASE '
    "WHERE child.type = 'table' "
    "AND CASE WHEN :as_parent THEN parent.name ELSE child.name END = :name COLLATE NOCASE"
)

_PASSIVE_RULES = ("NO ACTION", "RESTRICT")

_COLUMNS_MAX = 2000


class SqliteWriter(StepwiseWriter):
    """The writer for SQLite.

    SQLite only counts the violations of foreign keys, so a repaired old violation cancels a new one
    that is checked at the same time. The writer therefore checks each row on its own if it can.
    """

    position = "rowid"

    _is_deferred = False

    def delete_all(self) -> None:
        self._write_in_any_order(super().delete_all)

    def append(self, read_batches: ReadBatches) -> None:
        # The rows are not counted, because a trigger can divert or deduplicate them on purpose.
        start = f"{self._verb('INSERT')} INTO {self._table.quoted}"
        self._write_in_any_order(lambda: [self._insert_runs(start, one) for one in read_batches()])

    def _create_work_table(self) -> str:
        self._check_width(_COLUMNS_MAX - 1)
        # The work table gets each column's affinity, so both tables convert a key in the same way.
        fields = [f"{column.quoted} AS {column.cell}" for column in self._columns]
        fields += (f"0 AS {column.flag}" for column in self._optional)
        self._run(
            f"CREATE TEMPORARY TABLE {WORK_TABLE} AS SELECT {', '.join(fields)}, NULL AS {DIFFERS} "
            f"FROM {self._table.quoted} LIMIT 0"
        )
        key = ", ".join(self._key_cells)
        self._run(f"CREATE UNIQUE INDEX {WORK_TABLE}_key ON {WORK_TABLE} ({key})")
        return f"ON CONFLICT ({key}) DO UPDATE SET {self._merge_repeated_key('excluded.{}')}"

    def _apply_work_table(self, boundaries: list[int], deletes_absent: bool) -> Changes:
        self._check_spellings()
        apply = partial(super()._apply_work_table, boundaries, deletes_absent)
        return self._write_in_any_order(apply)

    def _check_spellings(self) -> None:
        cells = [column.cell for column in self._key]
        stored = ", ".join(f"{column.quoted} AS {column.cell}" for column in self._key)
        database: Any = self._connection.connection.dbapi_connection
        pair = find_two_spellings(
            database,
            f"SELECT {', '.join(cells)} FROM {WORK_TABLE} AS given WHERE {self._is_new()}",
            f"SELECT {stored} FROM {self._table.quoted}",
            cells,
        )
        if pair:
            raise OutputError(
                f"the load would add the key {pair[0]} to {self._table}, beside a key in the form "
                f"{pair[1]}. SQLite takes different forms of a value as different keys, so the "
                "load has changed nothing. Convert the rows' keys to the form that the table uses, "
                "for example with strftime(), and all times to one zone"
            )

    def _is_identical(self, column: LoadedColumn) -> str:
        old = f"target.{column.quoted}"
        new = f"given.{column.cell}"
        return f"{old} IS {new} COLLATE BINARY AND typeof({old}) = typeof({new})"

    def _delete(self, condition: str) -> None:
        super()._delete(condition)
        # Without a key, a trigger can keep rows on purpose, for example to mark them as deleted.
        if self._key and (left := self._count(condition)):
            raise OutputError(
                f"a trigger has kept {left} rows of {self._table} that the load must delete, so "
                "the load has changed nothing. Change the trigger, or do not overwrite the table"
            )

    def _update(self, values: dict[str, str], condition: str) -> int:
        assignments = ", ".join(f"{name} = {value}" for name, value in values.items())
        statement = (
            f"{self._verb('UPDATE')} {self._table.quoted} AS target SET {assignments} "
            f"FROM {WORK_TABLE} AS given WHERE {self._match_key()} AND {condition}"
        )
        if not self._foreign_keys:
            return self._write(statement)
        database: Any = self._connection.connection
        with closing(database.cursor()) as positions, closing(database.cursor()) as cursor:
            positions.execute(f"SELECT rowid FROM {WORK_TABLE} WHERE {DIFFERS}")
            return int(cursor.executemany(f"{statement} AND given.rowid = ?", positions).rowcount)

    def _needs_separate_rows(self) -> bool:
        return bool(self._foreign_keys) or super()._needs_separate_rows()

    def _append(self, batches: Iterable[StagedBatch]) -> int:
        start = f"{self._verb('INSERT')} INTO {self._table.quoted}"
        total = 0
        for batch in batches:
            count = self._insert_runs(start, batch)
            # SQLite does not count the rows that a view's triggers insert.
            if self._has_conflict_clause is not None:
                self._check_effect("inserted", count, len(batch.rows))
            total += count
        return total

    def _verb(self, verb: str) -> str:
        # A table's ON CONFLICT clause would skip the row, or delete another. The override is used
        # only if it is needed, because it also applies to the statements of triggers.
        return f"{verb} OR ABORT" if self._has_conflict_clause else verb

    @cached_property
    def _has_conflict_clause(self) -> bool | None:
        """Whether the table's definition resolves conflicts silently, or None for a view."""
        definition = self._connection.scalar(_DEFINITION, {"name": self._table.name})
        return None if definition is None else bool(_CONFLICT_CLAUSE.search(definition))

    def _write_in_any_order(self, write: Callable[[], T]) -> T:
        """Call a function. If a row can refer to a later row, repeat it with deferred checks."""
        if not self._own_keys:
            return write()
        integrity_error = self._connection.dialect.loaded_dbapi.IntegrityError
        if not self._is_deferred:
            self._run("SAVEPOINT map_reduce_attempt")
            try:
                return write()
            except integrity_error as error:
                if "FOREIGN KEY" not in str(error):
                    raise
            self._run("ROLLBACK TO map_reduce_attempt")
            self._run("PRAGMA defer_foreign_keys = ON")
            self._is_deferred = True
        result = write()
        check = f"PRAGMA foreign_key_check({self._quote(self._table.name)})"
        if orphan := self._connection.exec_driver_sql(check).first():
            raise integrity_error(
                f"FOREIGN KEY constraint failed: a row refers to a missing row of {orphan.parent!r}"
            )
        return result

    def _find_foreign_keys(self, *, as_parent: bool) -> list[ForeignKey]:
        quote = self._quote
        keys: dict[tuple[str, int], ForeignKey] = {}
        names = {"name": self._table.name, "as_parent": as_parent}
        for row in self._connection.execute(_FOREIGN_KEYS, names):
            child, number, parent, column, parent_column, *rules = row
            acts = (rule not in _PASSIVE_RULES for rule in rules)
            # SQLite accepts a foreign key whose parent is missing, until a statement needs it.
            new = ForeignKey(quote(child), quote(parent or ""), {}, *acts)
            key = keys.setdefault((child, number), new)
            key.columns[quote(column)] = quote(parent_column or "")
        return [*keys.values()]

    @cached_property
    def _key_cells(self) -> list[str]:
        names = {column.name for column in self._key}
        indexes = find_unique_indexes(self._connection, self._table)
        index = next(index for index in indexes if {*index} == names)
        return [f"{column.cell} COLLATE {index[column.name]}" for column in self._key]

    def _insert(self, table: str, batch: StagedBatch, suffix: str = "") -> None:
        self._insert_runs(f"INSERT INTO {table}", batch, suffix)

    def _insert_runs(self, start: str, batch: StagedBatch, suffix: str = "") -> int:
        statements: dict[tuple[int, ...], str] = {}
        count = 0
        cursor: Any = self._connection.connection.cursor()
        with closing(cursor):
            for present, rows in batch.iter_runs():
                if (columns := tuple(present)) not in statements:
                    names = ", ".join(self._quote(batch.names[index]) for index in present)
                    marks = ", ".join("?" * len(present))
                    statements[columns] = f"{start} ({names}) VALUES ({marks}) {suffix}"
                values = rows
                if len(present) < len(batch.names):
                    values = [[row[index] for index in present] for row in rows]
                count += cursor.executemany(statements[columns], values).rowcount
        return count


def find_unique_indexes(connection: sa.Connection, table: TableName) -> list[dict[str, str]]:
    """Return the columns of each unique index, with their collations."""
    indexes: dict[str, dict[str, str]] = {}
    names = {"name": table.name, "schema": table.schema or "main"}
    for index, column, collation in connection.execute(_UNIQUE_COLUMNS, names):
        indexes.setdefault(index, {})[column] = collation
    return [*indexes.values()]
