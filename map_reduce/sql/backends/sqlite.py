"""SQLite's sessions, types and locks."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import date, time, timedelta
from decimal import Decimal
from itertools import accumulate
from typing import Any, ClassVar
from uuid import UUID

import sqlalchemy as sa

from map_reduce.errors import OutputError
from map_reduce.sql.backends.base import (
    LOCK_WAIT_S_MAX,
    PORTABLE_TYPES,
    Backend,
    Reflected,
    SqlType,
    describe_int,
)
from map_reduce.sql.backends.sqlite_writer import SqliteWriter, find_unique_indexes
from map_reduce.sql.backends.writer import TableName
from map_reduce.sql.columns import ANY_TYPE, Column, ColumnType
from map_reduce.sql.conversion import format_scalar
from map_reduce.sql.staged_batch import ReadBatches
from map_reduce.util.library_values import is_null_marker

CACHE_BYTES = 2_000_000
"""The default size of SQLite's page cache. More changes are written to the file before a commit."""


class _Untyped(sa.types.UserDefinedType[Any]):
    """The type of a column that is declared without one, and so stores any value unchanged."""

    cache_ok = True

    def get_col_spec(self, **options: Any) -> str:
        return ""


class Sqlite(Backend):
    """SQLite, whose columns accept any value, and whose lock covers the whole file."""

    quoted_pattern = rf"{Backend.quoted_pattern}|`[^`]*`|\[[^\]]*\]"
    can_describe = True
    has_mixed_columns = True
    writer = SqliteWriter
    new_column = Column(ColumnType("affinity"))
    new_types: ClassVar[Mapping[str, SqlType]] = PORTABLE_TYPES | {
        "": _Untyped(),
        "Decimal": sa.Numeric(),
        "UUID": sa.Text(),
        "timedelta": sa.Text(),
    }

    def get_default_parameters(self, driver: str) -> dict[str, Any]:
        return {"timeout": LOCK_WAIT_S_MAX}

    def limit_lock_wait(self, connection: sa.Connection, seconds: int) -> None:
        connection.exec_driver_sql(f"PRAGMA busy_timeout = {seconds * 1000}")

    def begin_read(self, connection: sa.Connection) -> None:
        connection.exec_driver_sql("PRAGMA query_only = ON")

    def begin_write(self, connection: sa.Connection, read_batches: ReadBatches) -> None:
        connection.exec_driver_sql("PRAGMA foreign_keys = ON")
        # Other connections can read until a small load commits. A large load would lock them out
        # as soon as the cache is full, so it waits for them here, where it can be retried.
        totals = accumulate(batch.measure_rows() for batch in read_batches())
        is_large = any(total > CACHE_BYTES for total in totals)
        connection.exec_driver_sql("BEGIN EXCLUSIVE" if is_large else "BEGIN IMMEDIATE")
        # If a small load fills the cache anyway, each further page would wait for the readers.
        # Without a timeout, the cache grows instead.
        connection.exec_driver_sql("PRAGMA busy_timeout = 0")
        if not getattr(connection.connection.dbapi_connection, "in_transaction", True):
            raise OutputError("the driver has not started a transaction. Use 'sqlite:///file.db'")

    def _request_lock(self, connection: sa.Connection, digest: bytes, *, wait: bool) -> bool:
        # The transaction will lock the whole file.
        return True

    def normalize_parameter(self, value: Any) -> Any:
        if is_null_marker(value):
            return None
        if isinstance(value, Decimal):
            return float(value)
        # Times become the strings that a load stores.
        return str(value) if isinstance(value, date | time | UUID) else value

    def adapt_parameter(self, value: Any, dialect: sa.Dialect) -> Any:
        driver: Any = dialect.dbapi
        if (type(value), driver.PrepareProtocol) in driver.adapters:
            return value
        return format_scalar(value) if type(value) is timedelta else self.normalize_parameter(value)

    def name_work_column(self, name: str, number: int) -> str:
        # Names such as "rowid" and "true" are special, and this work table rejects no value.
        return f"c{number}"

    def find_unique_keys(
        self, connection: sa.Connection, table: TableName
    ) -> Sequence[Collection[str]]:
        return find_unique_indexes(connection, table)

    def describe_new_key(self, table: TableName, columns: str) -> str:
        index = self.quote(f"{table.name}_key")
        return f"run: CREATE UNIQUE INDEX {index} ON {self.quote(table.name)} ({columns})"

    def describe_column(self, reflected: Reflected) -> Column:
        column = super().describe_column(reflected)
        # SQLite generates a key in place of NULL.
        is_rowid = column.type.kind == "int" and bool(reflected.get("primary_key"))
        return replace(column, rejects_null=column.rejects_null and not is_rowid)

    def describe_type(self, declared: Any) -> ColumnType:
        # SQLite ignores all lengths and precisions.
        if isinstance(declared, sa.String):
            return ColumnType("str")
        if isinstance(declared, sa.Integer):
            return describe_int(64)
        if isinstance(declared, sa.Numeric) and not isinstance(declared, sa.Float):
            return ColumnType("affinity")
        if isinstance(declared, sa.Date | sa.DateTime | sa.Time):
            # SQLite has no such types. Applications store strings or numbers of their own choice.
            return ANY_TYPE
        return super().describe_type(declared)
