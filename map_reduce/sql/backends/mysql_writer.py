"""Writes rows into a table of MySQL or MariaDB, with INSERT statements of many rows.

InnoDB checks a foreign key after each row, and cannot defer the check. So if a row refers to a
later row of its table, the writer writes the remaining rows without checks, and then checks all
rows.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import chain
from typing import Any

import sqlalchemy as sa

from map_reduce.errors import OutputError
from map_reduce.sql.backends.stepwise_writer import DIFFERS, ForeignKey, StepwiseWriter
from map_reduce.sql.backends.writer import POSITION, WORK_TABLE, Changes, LoadedColumn
from map_reduce.sql.staged_batch import ReadBatches, StagedBatch

STATEMENT_BYTES = 200_000
"""The size of a statement's values. Escaped, they must stay below ``max_allowed_packet``."""

_PARAMETERS_MAX = 65_535
"""The server's limit for a prepared statement, which some drivers use."""

_COLUMNS_MAX = 1015
"""InnoDB's limit, without the work table's own two columns."""

_NO_REFERENCED_ROW = 1452

_UNDELETABLE_CODES = (1296, 1451, 3008, 6575)
"""The errors for a row to which another refers, and for a cascade through more than 15 rows."""

_BAD_VALUE_CODES = frozenset(
    (1153, 1264, 1265, 1292, 1300, 1366, 1367, 1406, 1416, 3037, 3140, 3144, 3157, 3988, 4025, 6137)
)
"""The errors for a value that is too large, out of range, malformed or in another character set."""

_FOREIGN_KEYS = (
    "SELECT table_schema, table_name, constraint_name, column_name, referenced_table_schema, "
    "referenced_table_name, referenced_column_name FROM information_schema.key_column_usage "
    "WHERE {0}table_schema = COALESCE(:schema, DATABASE()) AND {0}table_name = :name "
    "AND referenced_table_name IS NOT NULL"
)

_DEFAULTS = sa.text(
    "SELECT column_name, CAST(column_default AS CHAR), extra LIKE '%DEFAULT_GENERATED%' "
    "FROM information_schema.columns WHERE table_schema = COALESCE(:schema, DATABASE()) "
    "AND table_name = :name AND column_default IS NOT NULL"
)

_INDEPENDENT_DEFAULT = re.compile(r"NULL|CURRENT_TIMESTAMP|-?[\d.]+|b?'([^']|'')*'|\w+\(\d*\)")
"""Matches a literal, and a call such as ``uuid()`` or ``now(6)``."""


class MySqlWriter(StepwiseWriter):
    """The writer for MySQL and MariaDB."""

    read_lock = "LOCK IN SHARE MODE"
    write_lock = "FOR UPDATE"
    temporary_options = "ENGINE=InnoDB CHARSET=utf8mb4"
    # With sql_require_primary_key, even a temporary table needs one.
    trial_key = f"{POSITION} BIGINT AUTO_INCREMENT PRIMARY KEY, "

    _deferred: Exception | None = None
    """The error because of which rows have been written without checks of their foreign keys."""

    def append(self, read_batches: ReadBatches) -> None:
        self._append(read_batches())
        self._check_deferred_keys()

    def upsert(self, read_batches: ReadBatches, *, deletes_absent: bool = False) -> Changes:
        changes = super().upsert(read_batches, deletes_absent=deletes_absent)
        self._check_deferred_keys()
        return changes

    @staticmethod
    def is_bad_value(error: BaseException) -> bool:
        return _get_code(error) in _BAD_VALUE_CODES

    def _has_dependent_default(self) -> bool:
        """Return whether the default of an optional column can refer to another column."""
        optional = {column.name for column in self._optional}
        if not optional:
            return False
        # MySQL marks its expressions, and MariaDB quotes its literals.
        is_mariadb = getattr(self._connection.dialect, "is_mariadb", False)
        names = {"schema": self._table.schema, "name": self._table.name}
        return any(
            not _INDEPENDENT_DEFAULT.fullmatch(default)
            for name, default, is_marked in self._connection.execute(_DEFAULTS, names).all()
            if name in optional and (is_marked or is_mariadb)
        )

    def _create_work_table(self) -> str:
        self._check_width(_COLUMNS_MAX)
        fields = [f"{column.cell} {column.described.declaration} NULL" for column in self._columns]
        fields += (f"{column.flag} BOOL" for column in self._optional)
        self._run(
            f"CREATE TEMPORARY TABLE {WORK_TABLE} ({self.trial_key}{', '.join(fields)}, "
            f"{DIFFERS} BOOL, UNIQUE ({', '.join(self._key_cells)})) {self.temporary_options}"
        )
        return f"ON DUPLICATE KEY UPDATE {self._merge_repeated_key('VALUES({})')}"

    def _is_identical(self, column: LoadedColumn) -> str:
        old = f"target.{column.quoted}"
        new = f"given.{column.cell}"
        # MySQL's UPDATE never replaces 1 with 1.0 in a document. MariaDB's "JSON" is text.
        if column.described.declaration == "json":
            return f"{old} <=> {new}"
        same_bytes = f"CAST({old} AS BINARY) <=> CAST({new} AS BINARY)"
        # The text of a FLOAT has only six digits, and a TIMESTAMP's has no offset.
        is_inexact = column.described.type.kind in ("float", "datetime")
        return f"{same_bytes} AND {old} <=> {new}" if is_inexact else same_bytes

    def _select_exactly(self, column: LoadedColumn) -> str:
        kind = column.described.type.kind
        if kind == "float":
            return f"{column.cell} + 0e0"
        is_text = kind in ("str", "Decimal", "date", "datetime", "time")
        return f"CAST({column.cell} AS CHAR)" if is_text else column.cell

    def _delete(self, condition: str) -> None:
        # Without the checks, the server would not follow other tables' foreign keys either.
        self._run("SET SESSION foreign_key_checks = 1")
        try:
            super()._delete(condition)
        except Exception as error:
            if _get_code(error) not in _UNDELETABLE_CODES:
                raise
            # A key refers to no row if any of its columns is NULL.
            nulls = ", ".join(f"{name} = NULL" for name in self._list_nullable_references())
            if not nulls:
                raise
            self._run(f"UPDATE {self._table.quoted} SET {nulls} WHERE {condition}")
            super()._delete(condition)

    def _update(self, values: dict[str, str], condition: str) -> int:
        assignments = ", ".join(f"target.{name} = {value}" for name, value in values.items())
        return self._write(
            f"UPDATE {WORK_TABLE} AS given STRAIGHT_JOIN {self._table.quoted} AS target "
            f"ON {self._match_key()} SET {assignments} WHERE {condition}"
        )

    def _append(self, batches: Iterable[StagedBatch]) -> int:
        # The keyword DEFAULT is evaluated before the statement's later columns have their values.
        if self._has_dependent_default():
            batches = chain.from_iterable(map(_split_runs, batches))
        inserts = (self._build_inserts(self._table.quoted, batch) for batch in batches)
        return sum(self._write(*insert) for insert in chain.from_iterable(inserts))

    def _insert(self, table: str, batch: StagedBatch, suffix: str = "") -> None:
        for statement, values in self._build_inserts(table, batch, suffix):
            self._run(statement, values)

    def _escape(self, text: str) -> str:
        """Escape a part of a statement that has parameters."""
        return text if self._connection.dialect.paramstyle == "qmark" else text.replace("%", "%%")

    def _build_inserts(
        self, table: str, batch: StagedBatch, suffix: str = ""
    ) -> Iterator[tuple[str, list[Any]]]:
        """Yield statements of limited size, with their parameters."""
        has_too_many = len(batch.rows) * len(batch.names) > _PARAMETERS_MAX
        is_too_large = has_too_many or batch.measure_rows() > STATEMENT_BYTES
        if is_too_large and len(batch.rows) > 1:
            for half in batch.halve():
                yield from self._build_inserts(table, half, suffix)
            return
        target = self._escape(f"{table} ({', '.join(map(self._quote, batch.names))})")
        placeholder = "?" if self._connection.dialect.paramstyle == "qmark" else "%s"
        templates = {}
        for omitted in set(batch.omitted):
            cells = ("DEFAULT" if at in omitted else placeholder for at in range(len(batch.names)))
            templates[omitted] = f"({','.join(cells)})"
        rows = (
            [cell for at, cell in enumerate(row) if at not in omitted] if omitted else row
            for row, omitted in zip(batch.rows, batch.omitted, strict=True)
        )
        values = ",".join(map(templates.__getitem__, batch.omitted))
        statement = f"INSERT INTO {target} VALUES {values} {self._escape(suffix)}"
        parameters = [*chain.from_iterable(rows)]
        if is_too_large:
            self._check_packet(statement, parameters, batch)
        yield statement, parameters

    def _check_packet(self, statement: str, parameters: list[Any], row: StagedBatch) -> None:
        """Raise OutputError for a statement at which the server would close the connection."""
        size = row.measure_rows()
        cursor: Any = self._connection.connection.cursor()
        with closing(cursor):
            # A driver with this method sends the values as escaped text.
            if hasattr(cursor, "mogrify"):
                size = len(cursor.mogrify(statement, parameters).encode(errors="replace"))
        [[size_max]] = self._run("SELECT @@max_allowed_packet")
        if size + 1 >= size_max:
            raise OutputError(
                f"a row for {self._table} needs a statement of {size:,} bytes, but the server's "
                f"max_allowed_packet is {size_max:,}. Raise that setting, or store smaller values"
            )

    def _write(self, statement: str, *parameters: Sequence[Any]) -> int:
        """Insert or update rows. If they can refer to later rows, defer the foreign keys."""
        try:
            return super()._write(statement, *parameters)
        except Exception as error:
            if _get_code(error) != _NO_REFERENCED_ROW or not self._own_keys:
                raise
            # The server has rolled back only this statement.
            self._deferred = error
            self._run("SET SESSION foreign_key_checks = 0")
            return super()._write(statement, *parameters)

    def _check_deferred_keys(self) -> None:
        if self._deferred is None:
            return
        for key in self._foreign_keys:
            own = [f"child.{column}" for column in key.columns]
            # The locks keep other transactions from deleting a parent before the commit.
            orphans = self._run(
                f"SELECT {', '.join(own)} FROM {self._table.quoted} AS child "
                f"WHERE {' AND '.join(f'{column} IS NOT NULL' for column in own)} AND NOT EXISTS "
                f"(SELECT 1 FROM {key.parent} AS parent WHERE {key.match('parent')} "
                f"{self.read_lock}) LIMIT 1"
            )
            if orphans:
                raise type(self._deferred)(
                    _NO_REFERENCED_ROW,
                    f"the foreign key on {', '.join(key.columns)} fails, because {key.parent} has "
                    f"no row for {', '.join(map(repr, orphans[0]))}",
                )
        self._run("SET SESSION foreign_key_checks = 1")

    def _list_nullable_references(self) -> list[str]:
        """Return the nullable columns with which the table refers to itself."""
        described = self._run(f"SHOW COLUMNS FROM {self._table.quoted}")
        nullable = [self._quote(name) for name, _, null, *_ in described if null == "YES"]
        return [name for name in nullable if any(name in key.columns for key in self._own_keys)]

    def _find_foreign_keys(self, *, as_parent: bool) -> list[ForeignKey]:
        # The rules do not matter, because InnoDB immediately rejects what it does not cascade.
        quote = self._quote
        query = sa.text(_FOREIGN_KEYS.format("referenced_" if as_parent else ""))
        names = {"schema": self._table.schema, "name": self._table.name}
        keys: dict[tuple[str, str], ForeignKey] = {}
        for row in self._connection.execute(query, names):
            schema, table, name, column, parent_schema, parent, parent_column = map(quote, row)
            new = ForeignKey(f"{schema}.{table}", f"{parent_schema}.{parent}", {})
            keys.setdefault((new.child, name), new).columns[column] = parent_column
        return [*keys.values()]


def _split_runs(batch: StagedBatch) -> Iterator[StagedBatch]:
    """Split a batch into batches whose rows omit no column."""
    for present, rows in batch.iter_runs():
        names = [batch.names[index] for index in present]
        yield StagedBatch.without_omissions(names, [[row[at] for at in present] for row in rows])


def _get_code(error: BaseException) -> int | None:
    """Return the server's number for a driver's error."""
    code = getattr(error, "errno", None) or next(iter(error.args), None)
    return code if isinstance(code, int) else None
