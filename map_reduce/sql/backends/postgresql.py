"""PostgreSQL's sessions, types and locks.

A pooler can pass a server process to another client after each transaction. So a connection has one
transaction, and no lock, setting or prepared statement outlasts it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, ClassVar

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql

from map_reduce.errors import OutputError
from map_reduce.sql.backends.base import (
    LOCK_WAIT_S_MAX,
    PORTABLE_TYPES,
    Backend,
    Reflected,
    SqlType,
    group_index_columns,
)
from map_reduce.sql.backends.postgresql_writer import PostgreSqlWriter
from map_reduce.sql.backends.writer import TableName
from map_reduce.sql.columns import MICROSECOND_DIGITS, Column, ColumnType, describe_declaration
from map_reduce.sql.encoding import encode_for_copy
from map_reduce.sql.values import UnfitValue

CONNECT_S_MAX = 30

FROZEN_WORKER_S = 60
"""The idle time after which the server ends a transaction that stages a batch."""

_NAME_BYTES_MAX = 63

# The process id alone could by now stand for another client's transaction.
_SAME_TRANSACTION = (
    "FROM pg_stat_activity WHERE pid || ' ' || extract(epoch FROM xact_start) = :session_id"
)

_INTERVAL_UNITS = {
    "minute": timedelta(minutes=1),
    "hour": timedelta(hours=1),
    "day": timedelta(days=1),
    # Only a timedelta of zero is a whole number of months.
    "month": timedelta.max,
    "year": timedelta.max,
}

_DECLARATIONS = sa.text(
    "SELECT attname, format_type(atttypid, atttypmod) FROM pg_attribute "
    "WHERE attrelid = to_regclass(:quoted)"
)

_DOMAINS = sa.text(
    "SELECT column_name, COALESCE(character_maximum_length, numeric_precision), "
    "COALESCE(numeric_scale, datetime_precision), data_type ~ 'with time zone' "
    "FROM information_schema.columns WHERE domain_name IS NOT NULL "
    "AND table_name = :name AND table_schema = (SELECT nspname FROM pg_namespace n "
    "JOIN pg_class c ON c.relnamespace = n.oid WHERE c.oid = to_regclass(:quoted))"
)

_UNIQUE_COLUMNS = sa.text(
    "SELECT indexrelid, attname FROM pg_index CROSS JOIN generate_series(0, indnkeyatts - 1) n "
    "LEFT JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[n] "
    "WHERE indrelid = to_regclass(:quoted) AND indisunique AND indisvalid AND indpred IS NULL"
)


class PostgreSql(Backend):
    """PostgreSQL, with psycopg, psycopg2 or pg8000."""

    quoted_pattern = (
        rf"[eE]'(?:[^'\\]|\\.|'')*'|\$(?P<tag>\w*)\$.*?\$(?P=tag)\$|{Backend.quoted_pattern}"
    )
    can_describe = True
    has_nan = True
    writer = PostgreSqlWriter
    drivers = ("psycopg", "psycopg2", "pg8000")
    ignored_parameters = ("autocommit",)
    new_types: ClassVar[Mapping[str, SqlType]] = PORTABLE_TYPES | {
        "Decimal": sa.Numeric(),
        "UUID": sa.Uuid(),
        "timedelta": postgresql.INTERVAL(),
        "JSON": postgresql.JSONB(),
    }
    # An unlogged table is faster, and is not replicated.
    staging_prefixes = ("UNLOGGED",)
    session_id_query = "SELECT pg_backend_pid() || ' ' || extract(epoch FROM now())"

    def get_default_parameters(self, driver: str) -> dict[str, Any]:
        if driver == "psycopg":
            # psycopg would prepare each statement that is repeated.
            return {"connect_timeout": CONNECT_S_MAX, "prepare_threshold": None}
        return {"connect_timeout": CONNECT_S_MAX} if driver == "psycopg2" else {}

    def claim_session(self, connection: sa.Connection) -> None:
        driver_connection: Any = connection.connection.dbapi_connection
        driver_connection.autocommit = False
        # Any statement starts the transaction. Unlike a query, SHOW leaves its isolation open.
        connection.exec_driver_sql("SHOW transaction_isolation").close()

    def disable_idle_timeouts(self, connection: sa.Connection) -> None:
        # Older servers do not have all of these settings.
        connection.exec_driver_sql(
            "SELECT set_config(name, '0', true) FROM pg_settings "
            "WHERE name IN ('idle_in_transaction_session_timeout', 'transaction_timeout')"
        )

    def stop_with_client(self, connection: sa.Connection) -> None:
        try:
            with connection.begin_nested():
                connection.exec_driver_sql(
                    "SELECT set_config(name, '1s', true) FROM pg_settings "
                    "WHERE name = 'client_connection_check_interval' AND setting = '0'"
                )
        except sa.exc.DBAPIError as error:
            # A server rejects the setting if it cannot detect a closed socket, as on Windows.
            if error.connection_invalidated:
                raise

    def limit_lock_wait(self, connection: sa.Connection, seconds: int) -> None:
        connection.exec_driver_sql(f"SET LOCAL statement_timeout = '{seconds}s'")

    def prepare_for_load(self, connection: sa.Connection) -> None:
        # A stricter level keeps its first snapshot, which would hide the changes of a lock's last
        # holder, and hold back vacuum.
        connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        connection.exec_driver_sql(
            f"SELECT set_config('lock_timeout', '{LOCK_WAIT_S_MAX}s', true) "
            "WHERE current_setting('lock_timeout') = '0'"
        )

    def begin_read(self, connection: sa.Connection) -> None:
        connection.exec_driver_sql("SET TRANSACTION READ ONLY")

    def begin_staging(self, connection: sa.Connection) -> None:
        # Without a transaction, a pooler could send the parts of one of pg8000's statements to
        # different server processes.
        connection.exec_driver_sql(
            f"SET LOCAL idle_in_transaction_session_timeout = '{FROZEN_WORKER_S}s'"
        )

    def _request_lock(self, connection: sa.Connection, digest: bytes, *, wait: bool) -> bool:
        # With a parameter, the statement would keep its snapshot until the next statement.
        key = int.from_bytes(digest, "big", signed=True)
        if not wait:
            query = f"SELECT pg_try_advisory_xact_lock({key})"
            return bool(connection.exec_driver_sql(query).scalar())
        # This function raises an error after the lock_timeout.
        connection.exec_driver_sql(f"SELECT pg_advisory_xact_lock({key})")
        return True

    def waits_for_lock(self, connection: sa.Connection, session_id: str) -> bool:
        query = sa.text(f"SELECT cardinality(pg_blocking_pids(pid)) {_SAME_TRANSACTION}")
        return bool(connection.scalar(query, {"session_id": session_id}))

    def end_session(self, connection: sa.Connection, session_id: str) -> None:
        query = sa.text(f"SELECT pg_terminate_backend(pid) {_SAME_TRANSACTION}")
        connection.execute(query, {"session_id": session_id})

    def check_name(self, name: str) -> None:
        super().check_name(name)
        if len(name.encode()) > _NAME_BYTES_MAX:
            raise OutputError(
                f"PostgreSQL would truncate the name {name!r} to {_NAME_BYTES_MAX} bytes. "
                "Choose a shorter name"
            )

    def find_columns(self, connection: sa.Connection, table: TableName) -> dict[str, Column]:
        reflected = sa.inspect(connection).get_columns(table.name, table.schema)
        columns = {one["name"]: self.describe_column(one) for one in reflected}
        names = {"name": table.name, "quoted": table.quoted}
        # SQLAlchemy omits the limits of a column whose type is a domain.
        if any(isinstance(one["type"], postgresql.DOMAIN) for one in reflected):
            for name, size, scale, has_zone in connection.execute(_DOMAINS, names):
                limited = replace(columns[name].type, size=size, scale=scale, has_zone=has_zone)
                columns[name] = replace(columns[name], type=limited)
        for name, column in columns.items():
            if column.type.kind == "money":
                # The number of decimal places depends on the server's locale.
                scale = connection.exec_driver_sql("SELECT scale(0::money::numeric)").scalar()
                columns[name] = replace(column, type=ColumnType("money", scale=scale))
        declarations = {row[0]: row[1] for row in connection.execute(_DECLARATIONS, names)}
        for name, column in columns.items():
            if (column.type.element or column.type).kind == "other":
                columns[name] = replace(column, type=describe_declaration(declarations[name]))
        return {name: replace(one, declaration=declarations[name]) for name, one in columns.items()}

    def find_unique_keys(
        self, connection: sa.Connection, table: TableName
    ) -> Sequence[Collection[str]]:
        return group_index_columns(connection.execute(_UNIQUE_COLUMNS, {"quoted": table.quoted}))

    def describe_column(self, reflected: Reflected) -> Column:
        column = super().describe_column(reflected)
        # A domain can have its own default.
        is_domain = isinstance(reflected["type"], postgresql.DOMAIN)
        return replace(column, has_default=column.has_default or is_domain)

    def describe_type(self, declared: Any) -> ColumnType:
        if isinstance(declared, postgresql.DOMAIN):
            return self.describe_type(declared.data_type)
        if isinstance(declared, sa.ARRAY):
            return ColumnType("array", element=self.describe_type(declared.item_type))
        if isinstance(declared, postgresql.MONEY):
            return ColumnType("money")
        if not isinstance(declared, sa.DateTime | sa.Time | postgresql.INTERVAL):
            return super().describe_type(declared)
        digits = getattr(declared, "precision", None)
        scale = MICROSECOND_DIGITS if digits is None else digits
        if isinstance(declared, postgresql.INTERVAL):
            last_field = (declared.fields or "second").split()[-1].lower()
            return ColumnType("timedelta", scale=scale, unit=_INTERVAL_UNITS.get(last_field))
        if isinstance(declared, sa.DateTime):
            return ColumnType("datetime", scale=scale, has_zone=declared.timezone)
        return ColumnType("time", scale=scale, has_zone=declared.timezone)

    def check_values(self, values: Sequence[Any]) -> None:
        kinds = {*map(type, values)}
        if str in kinds and any("\0" in value for value in values if type(value) is str):
            raise UnfitValue("contains NUL, which PostgreSQL cannot store in text")
        if tuple in kinds:
            self.check_values([one for value in values if type(value) is tuple for one in value])

    def encode_cells(self, values: list[Any]) -> list[Any]:
        return encode_for_copy(values)

    def encode_rows(self, columns: Iterable[Sequence[Any]]) -> list[Any]:
        return [*map("\t".join, zip(*columns, strict=True))]
