"""Writes rows into a table of MySQL or MariaDB, with INSERT statements of many rows.

InnoDB checks a foreign key after each row, and cannot defer the check. So if a row refers to a
later row of its table, the writer inserts the remaining rows without checks, and then checks all
rows.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import chain
from typing import Any, NamedTuple

import sqlalchemy as sa

from map_reduce.sql.backends.writer import POSITION, WORK_TABLE, Writer
from map_reduce.sql.staged_batch import ReadBatches, StagedBatch

STATEMENT_BYTES = 200_000
"""The size of a statement's values. Escaped, they must stay below ``max_allowed_packet``."""

_PARAMETERS_MAX = 65_535
"""The server's limit for a prepared statement, which some drivers use."""

_COLUMNS_MAX = 1016
"""InnoDB's limit, without the work table's position."""

_ROW_IS_REFERENCED = 1451
_NO_REFERENCED_ROW = 1452

_BAD_VALUE_CODES = frozenset(
    (1153, 1264, 1265, 1292, 1300, 1366, 1367, 1406, 1416, 3037, 3140, 3144, 3157, 3988, 4025, 6137)
)
"""The errors for a value that is too large, out of range, malformed or in another character set."""

_FOREIGN_KEYS = sa.text(
    "SELECT constraint_name, column_name, referenced_table_schema, referenced_table_name, "
    "referenced_column_name, referenced_table_schema = table_schema "
    "AND referenced_table_name = table_name FROM information_schema.key_column_usage "
    "WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :name "
    "AND referenced_table_name IS NOT NULL"
)

_DEFAULTS = sa.text(
    "SELECT column_name, CAST(column_default AS CHAR), extra LIKE '%DEFAULT_GENERATED%' "
    "FROM information_schema.columns WHERE table_schema = COALESCE(:schema, DATABASE()) "
    "AND table_name = :name AND column_default IS NOT NULL"
)

_INDEPENDENT_DEFAULT = re.compile(r"NULL|CURRENT_TIMESTAMP|-?[\d.]+|b?'([^']|'')*'|\w+\(\d*\)")
"""Matches a literal, and a call such as ``uuid()`` or ``now(6)``."""


class _ForeignKey(NamedTuple):
    """A foreign key, with the parent's column for each of the table's. All names are quoted."""

    parent: str
    is_own_parent: bool
    columns: dict[str, str]


class MySqlWriter(Writer):
    """The writer for MySQL and MariaDB."""

    locking_read = "LOCK IN SHARE MODE"
    temporary_options = "ENGINE=InnoDB CHARSET=utf8mb4"

    _deferred: Exception | None = None
    """The error because of which the foreign keys are not being checked."""

    def delete_all(self) -> None:
        try:
            super().delete_all()
        except Exception as error:
            if not self._can_be_reference_to_itself(error, _ROW_IS_REFERENCED):
                raise
            for key in self._foreign_keys.values():
                if key.is_own_parent:
                    # A key refers to no row if any of its columns is NULL.
                    nulls = ", ".join(f"{name} = NULL" for name in self._list_nullable(key))
                    if not nulls:
                        raise
                    self._run(f"UPDATE {self._table.quoted} SET {nulls}")
            super().delete_all()

    def append(self, read_batches: ReadBatches) -> None:
        batches = read_batches()
        # The keyword DEFAULT is evaluated before the statement's later columns have their values.
        if self._has_dependent_default():
            batches = chain.from_iterable(map(_split_runs, batches))
        for batch in batches:
            for statement, values in self._build_inserts(self._table.quoted, batch):
                self._run_insert(statement, values)
        self._check_deferred_keys()

    def upsert(self, read_batches: ReadBatches) -> None:
        self._check_width(_COLUMNS_MAX)
        fields = [f"{column.cell} {column.described.declaration} NULL" for column in self._columns]
        fields += (f"{column.flag} BOOL" for column in self._optional)
        self._run(
            f"CREATE TEMPORARY TABLE {WORK_TABLE} ({POSITION} BIGINT AUTO_INCREMENT PRIMARY KEY, "
            f"{', '.join(fields)}, UNIQUE ({', '.join(column.cell for column in self._key)})) "
            f"{self.temporary_options}"
        )
        merge = self._merge_repeated_key("VALUES({})")
        self._fill_work_table(read_batches(), f"ON DUPLICATE KEY UPDATE {merge}")
        # The update runs first if it can, because it can free a unique value for a new row.
        try:
            self._update()
        except Exception as error:
            if not self._can_be_reference_to_itself(error, _NO_REFERENCED_ROW):
                raise
            self._insert_new()
            self._update()
        else:
            self._insert_new()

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

    def _update(self) -> None:
        if self._others:
            self._run(
                f"UPDATE {WORK_TABLE} AS given STRAIGHT_JOIN {self._table.quoted} AS target "
                f"ON {self._match_key()} SET {self._assign_given('target.')}"
            )

    def _insert_new(self) -> None:
        for statement in self._list_inserts():
            self._run_insert(statement)
        self._check_deferred_keys()

    def _insert(self, table: str, batch: StagedBatch, suffix: str = "") -> None:
        for statement, values in self._build_inserts(table, batch):
            self._run(f"{statement} {self._escape(suffix)}", values)

    def _escape(self, text: str) -> str:
        """Escape a part of a statement that has parameters."""
        return text if self._connection.dialect.paramstyle == "qmark" else text.replace("%", "%%")

    def _build_inserts(self, table: str, batch: StagedBatch) -> Iterator[tuple[str, list[Any]]]:
        """Yield statements of limited size, with their parameters."""
        has_too_many = len(batch.rows) * len(batch.names) > _PARAMETERS_MAX
        is_too_large = has_too_many or batch.measure_rows() > STATEMENT_BYTES
        if is_too_large and len(batch.rows) > 1:
            for half in batch.halve():
                yield from self._build_inserts(table, half)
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
        yield f"INSERT INTO {target} VALUES {values}", [*chain.from_iterable(rows)]

    def _run_insert(self, statement: str, *parameters: Sequence[Any]) -> None:
        """Execute an insert. If it can refer to later rows, defer the checks of foreign keys."""
        try:
            self._run(statement, *parameters)
        except Exception as error:
            if not self._can_be_reference_to_itself(error, _NO_REFERENCED_ROW):
                raise
            # The server has rolled back only this statement.
            self._deferred = error
            self._run("SET SESSION foreign_key_checks = 0")
            self._run(statement, *parameters)

    def _check_deferred_keys(self) -> None:
        if self._deferred is None:
            return
        for name, key in self._foreign_keys.items():
            own = [f"child.{column}" for column in key.columns]
            match = " AND ".join(f"parent.{to} = child.{one}" for one, to in key.columns.items())
            # The locks keep other transactions from deleting a parent before the commit.
            orphans = self._run(
                f"SELECT {', '.join(own)} FROM {self._table.quoted} AS child "
                f"WHERE {' AND '.join(f'{column} IS NOT NULL' for column in own)} AND NOT EXISTS "
                f"(SELECT 1 FROM {key.parent} AS parent WHERE {match} {self.locking_read}) LIMIT 1"
            )
            if orphans:
                values = ", ".join(map(repr, orphans[0]))
                text = f"the foreign key {name} fails, because {key.parent} has no row for {values}"
                raise type(self._deferred)(_NO_REFERENCED_ROW, text)
        self._run("SET SESSION foreign_key_checks = 1")

    def _can_be_reference_to_itself(self, error: Exception, code: int) -> bool:
        if _get_code(error) != code:
            return False
        return any(key.is_own_parent for key in self._foreign_keys.values())

    def _list_nullable(self, key: _ForeignKey) -> list[str]:
        described = self._run(f"SHOW COLUMNS FROM {self._table.quoted}")
        nullable = {self._quote(name) for name, _, null, *_ in described if null == "YES"}
        return [name for name in key.columns if name in nullable]

    @cached_property
    def _foreign_keys(self) -> dict[str, _ForeignKey]:
        quote = self._quote
        names = {"schema": self._table.schema, "name": self._table.name}
        keys: dict[str, _ForeignKey] = {}
        for row in self._connection.execute(_FOREIGN_KEYS, names):
            name, column, schema, parent, parent_column, is_own_parent = row
            new = _ForeignKey(f"{quote(schema)}.{quote(parent)}", bool(is_own_parent), {})
            keys.setdefault(quote(name), new).columns[quote(column)] = quote(parent_column)
        return keys


def _split_runs(batch: StagedBatch) -> Iterator[StagedBatch]:
    """Split a batch into batches whose rows omit no column."""
    for present, rows in batch.iter_runs():
        names = [batch.names[index] for index in present]
        yield StagedBatch.without_omissions(names, [[row[at] for at in present] for row in rows])


def _get_code(error: BaseException) -> int | None:
    """Return the server's number for a driver's error."""
    code = getattr(error, "errno", None) or next(iter(error.args), None)
    return code if isinstance(code, int) else None
