"""The sessions, types and locks of MySQL and MariaDB."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, time
from decimal import Decimal
from typing import Any, ClassVar

import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from map_reduce.errors import OutputError
from map_reduce.sql.backends.base import (
    LOCK_WAIT_S_MAX,
    PORTABLE_TYPES,
    Backend,
    Reflected,
    SqlType,
    describe_int,
    group_index_columns,
)
from map_reduce.sql.backends.mysql_writer import MySqlWriter
from map_reduce.sql.backends.writer import TableName
from map_reduce.sql.columns import Column, ColumnType
from map_reduce.sql.conversion import reject_zone
from map_reduce.sql.inference import SCALE_MAX, Summary
from map_reduce.sql.staged_batch import ReadBatches
from map_reduce.sql.values import UnfitValue

_IDLE_S = 2_147_483
"""The longest idle timeout that MySQL accepts on all systems, which is 24 days."""

_DECIMAL_DIGITS = 65

_KEY_BYTES_MAX = 3072
_FIXED_KEY_BYTES_MAX = 36 * 4
"""InnoDB's limit for an index, and the size of the widest fixed type, which is a UUID's."""

_INT_BITS = ((mysql.TINYINT, 8), (sa.SmallInteger, 16), (mysql.MEDIUMINT, 24), (sa.BigInteger, 64))

_ENGINE = sa.text(
    "SELECT t.engine, e.transactions FROM information_schema.tables t "
    "LEFT JOIN information_schema.engines e ON e.engine = t.engine "
    "WHERE t.table_schema = COALESCE(:schema, DATABASE()) AND t.table_name = :name"
)

_JSON_CHECKS = sa.text(
    "SELECT check_clause FROM information_schema.check_constraints "
    "WHERE constraint_schema = COALESCE(:schema, DATABASE()) AND table_name = :name"
)


class MySql(Backend):
    """MySQL, and what MariaDB has in common with it.

    Attributes:
        idle_settings: the settings that keep an idle session open.
        exact_collation: the collation under which only identical strings are equal.
        scale_max: the maximum number of decimal places of a DECIMAL.
    """

    comment_pattern = r"--(?=\s|\Z)[^\n]*|\#[^\n]*|/\*(?!M?!).*?\*/"
    quoted_pattern = r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|`[^`]*`"""
    can_describe = True
    writer = MySqlWriter
    ignored_parameters = ("autocommit",)
    new_types: ClassVar[Mapping[str, SqlType]] = PORTABLE_TYPES | {
        "str": mysql.LONGTEXT(),
        "bytes": mysql.LONGBLOB(),
        "UUID": sa.CHAR(36),
        "datetime": mysql.DATETIME(fsp=6),
        "time": mysql.TIME(fsp=6),
        "timedelta": mysql.TIME(fsp=6),
    }
    # The server's defaults can lack transactions, or most of Unicode.
    table_options: ClassVar[Mapping[str, Any]] = {
        "mysql_engine": "InnoDB",
        "mysql_charset": "utf8mb4",
        "mariadb_engine": "InnoDB",
        "mariadb_charset": "utf8mb4",
    }
    can_roll_back_create = False
    session_id_query = "SELECT CONNECTION_ID()"
    idle_settings: tuple[str, ...] = (f"wait_timeout = {_IDLE_S}", f"net_write_timeout = {_IDLE_S}")
    exact_collation = "utf8mb4_0900_bin"
    scale_max = SCALE_MAX

    def disable_idle_timeouts(self, connection: sa.Connection) -> None:
        connection.exec_driver_sql(f"SET SESSION {', '.join(self.idle_settings)}")
        connection.commit()

    def limit_lock_wait(self, connection: sa.Connection, seconds: int) -> None:
        connection.exec_driver_sql(f"SET SESSION lock_wait_timeout = {seconds}")

    def prepare_for_load(self, connection: sa.Connection) -> None:
        current, timeout_s = _run(connection, "SELECT @@sql_mode, @@lock_wait_timeout").one()
        # Without these modes, the server truncates values, and replaces a key of 0 with a new one.
        modes = {*current.split(","), "STRICT_ALL_TABLES", "NO_AUTO_VALUE_ON_ZERO"}
        modes -= {"", "EMPTY_STRING_IS_NULL"}
        connection.exec_driver_sql(
            f"SET SESSION sql_mode = '{','.join(sorted(modes))}', "
            f"lock_wait_timeout = {min(timeout_s, LOCK_WAIT_S_MAX)}, sql_safe_updates = 0"
        )
        # At lower levels, InnoDB does not lock the keys that a load has found to be missing.
        connection.exec_driver_sql("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        connection.commit()

    def begin_read(self, connection: sa.Connection) -> None:
        connection.exec_driver_sql("SET TRANSACTION READ ONLY")

    def begin_write(self, connection: sa.Connection, read_batches: ReadBatches) -> None:
        # Unlike START TRANSACTION, this also applies after the implicit commit of CREATE TABLE.
        connection.exec_driver_sql("SET SESSION autocommit = 0")
        super().begin_write(connection, read_batches)

    def _request_lock(self, connection: sa.Connection, digest: bytes, *, wait: bool) -> bool:
        call = sa.func.get_lock(f"map_reduce_{digest.hex()}", LOCK_WAIT_S_MAX if wait else 0)
        return bool(connection.scalar(sa.select(call)))

    def waits_for_lock(self, connection: sa.Connection, session_id: int) -> bool:
        for session in _run(connection, "SHOW PROCESSLIST").mappings().all():
            if session["Id"] == session_id and (session["State"] or "").endswith(" lock"):
                return bool(session["State"] != "System lock")
        # Only this table shows a wait for a row. Reading it needs the PROCESS privilege.
        query = (
            "SELECT count(*) FROM information_schema.innodb_trx "
            f"WHERE trx_mysql_thread_id = {session_id} AND trx_state = 'LOCK WAIT'"
        )
        return bool(_run(connection, query).scalar())

    def end_session(self, connection: sa.Connection, session_id: int) -> None:
        connection.exec_driver_sql(f"KILL {session_id}")

    def match_null(self, column: sa.ColumnElement[Any]) -> sa.ColumnElement[bool]:
        # IS NULL also matches the date 0000-00-00.
        return column.is_not_distinct_from(None)

    def discard_rest(self, result: sa.CursorResult[Any]) -> None:
        # Only closing the connection stops MySQL. PyMySQL's finalizers must not read from it later.
        pending: Any = getattr(result.cursor, "_result", None)
        if hasattr(pending, "unbuffered_active"):
            pending.unbuffered_active = False

    def quote(self, name: str) -> str:
        return "`" + name.replace("`", "``") + "`"

    def find_columns(self, connection: sa.Connection, table: TableName) -> dict[str, Column]:
        _check_engine(connection, table)
        declarations = self._find_declarations(connection, table)
        # SQLAlchemy fails on an unknown type with a length. A query returns a vector as bytes.
        dialect: Any = connection.dialect
        dialect.ischema_names = dialect.ischema_names | {"vector": sa.VARBINARY}
        # SQLAlchemy misses some of MariaDB's default expressions, such as another column's name.
        described = _run(connection, f"SHOW COLUMNS FROM {table.quoted}").mappings().all()
        generated = {one["Field"] for one in described if " GENERATED" in one["Extra"]}
        defaults = {one["Field"] for one in described if one["Default"] is not None}
        columns = {}
        for escaped, column in super().find_columns(connection, table).items():
            # SQLAlchemy does not undo the quoting of a backtick.
            name = escaped if escaped in declarations else escaped.replace("``", "`")
            has_default = column.has_default or name in defaults
            columns[name] = replace(
                column,
                has_default=has_default,
                is_generated=name in generated,
                declaration=declarations[name],
            )
        return columns

    def _find_declarations(self, connection: sa.Connection, table: TableName) -> dict[str, str]:
        declarations = {}
        for name, kind, collation, *_ in _run(connection, f"SHOW FULL COLUMNS FROM {table.quoted}"):
            # Some versions of MySQL describe the type as a binary string.
            text = kind if isinstance(kind, str) else kind.decode()
            declarations[name] = f"{text} COLLATE {collation}" if collation else text
        return declarations

    def find_unique_keys(
        self, connection: sa.Connection, table: TableName
    ) -> Sequence[Collection[str]]:
        parts = _run(connection, f"SHOW INDEX FROM {table.quoted}").mappings()
        # The server cannot look up a whole value in an index of prefixes or hashes.
        return group_index_columns(
            (part["Key_name"], None if part["Sub_part"] else part["Column_name"])
            for part in parts
            if not part["Non_unique"] and part["Index_type"] != "HASH"
        )

    def describe_new_key(self, table: TableName, columns: str) -> str:
        statement = super().describe_new_key(table, columns)
        return f"change any TEXT column of the key to VARCHAR, and {statement}"

    def describe_column(self, reflected: Reflected) -> Column:
        column = super().describe_column(reflected)
        # The server generates a key in place of NULL. It can also store the current time instead.
        rejects_null = column.rejects_null and not reflected.get("autoincrement")
        hides_null = rejects_null and isinstance(reflected["type"], sa.TIMESTAMP)
        return replace(column, rejects_null=rejects_null, hides_null=hides_null)

    def describe_type(self, declared: Any) -> ColumnType:
        if isinstance(declared, mysql.SET):
            return ColumnType("str")
        if isinstance(declared, sa.Integer):
            bits = next((bits for kind, bits in _INT_BITS if isinstance(declared, kind)), 32)
            return describe_int(bits, is_unsigned=getattr(declared, "unsigned", False))
        if isinstance(declared, sa.Float):
            return ColumnType("float", scale=getattr(declared, "scale", None))
        if isinstance(declared, sa.DateTime):
            return ColumnType("datetime", scale=getattr(declared, "fsp", None) or 0)
        if isinstance(declared, sa.Time):
            return ColumnType("time", scale=getattr(declared, "fsp", None) or 0)
        if isinstance(declared, mysql.YEAR):
            return ColumnType("year")
        if isinstance(declared, sa.BINARY):
            return ColumnType("bytes", size=declared.length)
        if isinstance(declared, mysql.TINYBLOB | mysql.MEDIUMBLOB | mysql.LONGBLOB):
            return ColumnType("bytes")
        return super().describe_type(declared)

    def choose_type(self, name: str, summary: Summary) -> SqlType:
        if summary.common_kind != "Decimal":
            return super().choose_type(name, summary)
        digits = max(summary.digits, Decimal(max(-summary.low, summary.high)).adjusted() + 1)
        if summary.scale > self.scale_max or digits + summary.scale > _DECIMAL_DIGITS:
            raise OutputError(
                f"the column {name!r} needs {digits} digits before the point and {summary.scale} "
                f"after it, but a DECIMAL has at most {_DECIMAL_DIGITS}, with {self.scale_max} "
                "after the point. Round the values, convert them with float(), or store them as "
                "text with str()"
            )
        return sa.Numeric(_DECIMAL_DIGITS, summary.scale)

    def choose_key_types(self, key: dict[str, SqlType]) -> dict[str, SqlType]:
        unlimited = [
            name for name, kind in key.items() if isinstance(kind, mysql.LONGTEXT | mysql.LONGBLOB)
        ]
        free_bytes = _KEY_BYTES_MAX - _FIXED_KEY_BYTES_MAX * (len(key) - len(unlimited))
        limited = dict(key)
        for name in unlimited:
            size = free_bytes // len(unlimited)
            # The default collation would merge the keys "a" and "A".
            text = mysql.VARCHAR(size // 4, collation=self.exact_collation)
            limited[name] = text if isinstance(key[name], mysql.LONGTEXT) else sa.VARBINARY(size)
        return limited

    def check_values(self, values: Sequence[Any]) -> None:
        kinds = {*map(type, values)}
        if kinds & {float, Decimal} and (math.inf in values or -math.inf in values):
            raise UnfitValue("is infinite, which MySQL and MariaDB cannot store")
        if kinds & {datetime, time}:
            for value in values:
                if type(value) in (datetime, time) and value.tzinfo is not None:
                    reject_zone(value)


class MariaDb(MySql):
    """MariaDB, which has more timeouts, other collations, and no JSON type."""

    idle_settings = (
        *MySql.idle_settings,
        "idle_transaction_timeout = 0",
        "idle_readonly_transaction_timeout = 0",
        "idle_write_transaction_timeout = 0",
    )
    exact_collation = "utf8mb4_nopad_bin"
    scale_max = 38

    def _find_declarations(self, connection: sa.Connection, table: TableName) -> dict[str, str]:
        declarations = super()._find_declarations(connection, table)
        # The server reports a JSON column as text with a constraint.
        checks = {*connection.scalars(_JSON_CHECKS, {"schema": table.schema, "name": table.name})}
        for name, declaration in declarations.items():
            is_text = declaration == "longtext COLLATE utf8mb4_bin"
            if is_text and f"json_valid({self.quote(name)})" in checks:
                declarations[name] = "JSON"
        return declarations


def _run(connection: sa.Connection, statement: str) -> sa.CursorResult[Any]:
    return connection.exec_driver_sql(statement, execution_options={"no_parameters": True})


def _check_engine(connection: sa.Connection, table: TableName) -> None:
    """Raise OutputError unless a table supports transactions."""
    names = {"schema": table.schema, "name": table.name}
    engine, has_transactions = connection.execute(_ENGINE, names).one()
    if has_transactions != "YES":
        kind = "is a view" if engine is None else f"has the engine {engine}"
        raise OutputError(
            f"{table} {kind}, so a failed load might not be rolled back. Use a table with "
            "ENGINE=InnoDB"
        )
