"""The interface of a backend, with the behaviour that most databases share."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, ClassVar

import sqlalchemy as sa

from map_reduce.errors import OutputError
from map_reduce.sql.backends.writer import TableName, Writer
from map_reduce.sql.columns import ANY_TYPE, Column, ColumnType, Kind
from map_reduce.sql.encoding import encode_for_binding
from map_reduce.sql.inference import Summary, check_common_kind
from map_reduce.sql.staged_batch import ReadBatches

LOCK_WAIT_S_MAX = 300
"""Maximum time to wait for another transaction's lock, such as that of another load's commit."""

SqlType = sa.types.TypeEngine[Any]
Reflected = sa.engine.interfaces.ReflectedColumn

PORTABLE_TYPES: dict[str, SqlType] = {
    "bool": sa.Boolean(),
    "int": sa.BigInteger(),
    "float": sa.Double(),
    "str": sa.Text(),
    "bytes": sa.LargeBinary(),
    "date": sa.Date(),
    "datetime": sa.DateTime(),
    "datetime with a time zone": sa.DateTime(timezone=True),
    "time": sa.Time(),
    "time with a time zone": sa.Time(timezone=True),
    "JSON": sa.JSON(),
}

_PLAIN_KINDS: tuple[tuple[Any, Kind], ...] = (
    (sa.Float, "float"),
    (sa.Boolean, "bool"),
    (sa.Date, "date"),
    (sa.Uuid, "UUID"),
    (sa.JSON, "JSON"),
    ((sa.LargeBinary, sa.VARBINARY), "bytes"),
)


class Backend:
    """A kind of database. This class itself stands for the databases that can only be read.

    Attributes:
        comment_pattern: the regular expression for a comment in a query.
        quoted_pattern: the regular expression for a string literal or a quoted name.
        can_describe: whether ``description.py`` can find a query's columns, with some drivers.
        has_nan: whether NaN is a number that differs from NULL.
        has_mixed_columns: whether a column can have values of several types.
        writer: the class that changes a table, or None if ``to_sql`` is not supported.
        drivers: the drivers to try if a URL names none, and SQLAlchemy's default is missing.
        ignored_parameters: the parameters of a URL that are not passed to the driver.
        new_types: the type of a new column, for each kind of value. The kind "" means that all
            values are None. If it is absent, such a column cannot be created.
        new_column: the limits on the values of a new column, whose type is not yet known.
        table_options: SQLAlchemy's options for a new table.
        staging_prefixes: the keywords after CREATE, for a table that need not survive a crash.
        can_roll_back_create: whether CREATE TABLE is part of the transaction.
        session_id_query: selects the id for :meth:`waits_for_lock` and :meth:`end_session`.
    """

    comment_pattern = r"--[^\n]*|/\*.*?\*/"
    quoted_pattern = "'[^']*'|\"[^\"]*\""
    can_describe = False
    has_nan = False
    has_mixed_columns = False
    writer: type[Writer] | None = None
    drivers: tuple[str, ...] = ()
    ignored_parameters: tuple[str, ...] = ()
    new_types: ClassVar[Mapping[str, SqlType]] = PORTABLE_TYPES
    new_column = Column(ANY_TYPE)
    table_options: ClassVar[Mapping[str, Any]] = {}
    staging_prefixes: tuple[str, ...] = ()
    can_roll_back_create = True
    session_id_query = ""

    # Sessions

    def get_default_parameters(self, driver: str) -> dict[str, Any]:
        """Return the driver's arguments that apply unless the URL has them."""
        return {}

    def claim_session(self, connection: sa.Connection) -> None:
        """Make a new connection keep one session of the server until it commits or closes."""

    def disable_idle_timeouts(self, connection: sa.Connection) -> None:
        """Keep the server from closing a connection that waits for the pipeline."""

    def stop_with_client(self, connection: sa.Connection) -> None:
        """Make the server abort a query whose client is killed, as a cancelled job's worker is."""

    def limit_lock_wait(self, connection: sa.Connection, seconds: int) -> None:
        """Limit the waits for locks in a transaction whose statements are otherwise quick."""

    def prepare_for_load(self, connection: sa.Connection) -> None:
        """Limit the session's waits for locks, and make the session reject invalid values."""

    def begin_read(self, connection: sa.Connection) -> None:
        """Start a transaction that cannot change any data."""

    def begin_staging(self, connection: sa.Connection) -> None:
        """Keep a frozen worker from holding a lock that would block the staging table's removal."""
        connection.execution_options(isolation_level="AUTOCOMMIT")

    def begin_write(self, connection: sa.Connection, read_batches: ReadBatches) -> None:
        """Start the transaction that writes these batches, and raise an error unless it is open."""
        # A server rejects one of these statements if it commits each statement.
        connection.exec_driver_sql("SAVEPOINT map_reduce_needs_a_transaction")
        connection.exec_driver_sql("RELEASE SAVEPOINT map_reduce_needs_a_transaction")

    def take_lock(self, connection: sa.Connection, name: str, *, wait: bool = False) -> bool:
        """Take a named lock, and return whether it was granted. Do not commit while it is needed.

        After :meth:`prepare_for_load`, the next statement sees the last holder's changes.
        """
        digest = hashlib.blake2b(name.encode(), digest_size=8).digest()
        return self._request_lock(connection, digest, wait=wait)

    def _request_lock(self, connection: sa.Connection, digest: bytes, *, wait: bool) -> bool:
        raise NotImplementedError

    def waits_for_lock(self, connection: sa.Connection, session_id: Any) -> bool:
        """Return whether another of the user's sessions is waiting for a lock."""
        raise NotImplementedError

    def end_session(self, connection: sa.Connection, session_id: Any) -> None:
        """Abort the statement and the transaction of another of the user's sessions."""
        raise NotImplementedError

    # Queries

    def normalize_parameter(self, value: Any) -> Any:
        """Return the form in which a query stores a parameter, in the script."""
        return value

    def adapt_parameter(self, value: Any, dialect: sa.Dialect) -> Any:
        """Convert a parameter, or an element of one, if the database has no type for it."""
        return value

    def match_null(self, column: sa.ColumnElement[Any]) -> sa.ColumnElement[bool]:
        """Return the condition that only NULL meets."""
        return column.is_(None)

    def discard_rest(self, result: sa.CursorResult[Any]) -> None:
        """Release a result without receiving its remaining rows, before its connection closes."""
        result.close()

    # Names and existing tables

    def quote(self, name: str) -> str:
        """Quote a name for a statement that is executed without parameters."""
        return '"' + name.replace('"', '""') + '"'

    def name_work_column(self, name: str, number: int) -> str:
        """Return a column's name in the work table, which appears in the server's errors."""
        return name

    def check_name(self, name: str) -> None:
        """Raise OutputError for a name that the database would truncate, or cannot receive."""
        if not name or "\0" in name:
            raise OutputError(f"{name!r} cannot be a name in a database. Choose another name")

    def find_columns(self, connection: sa.Connection, table: TableName) -> dict[str, Column]:
        """Return the columns of an existing table."""
        reflected = sa.inspect(connection).get_columns(table.name, table.schema)
        return {one["name"]: self.describe_column(one) for one in reflected}

    def find_unique_keys(
        self, connection: sa.Connection, table: TableName
    ) -> Sequence[Collection[str]]:
        """Return the columns of each index that makes whole values unique among all rows."""
        raise NotImplementedError

    def describe_new_key(self, table: TableName, columns: str) -> str:
        """Return the instruction that makes these quoted columns unique."""
        return f"run: ALTER TABLE {table.quoted} ADD UNIQUE ({columns})"

    def describe_column(self, reflected: Reflected) -> Column:
        """Convert a column that SQLAlchemy's inspector has found."""
        is_generated = "identity" in reflected or "computed" in reflected
        # A domain, which SQLAlchemy does not always recognize, can have its own default.
        is_unknown = isinstance(reflected["type"], sa.types.NullType)
        has_default = reflected.get("default") is not None or is_generated or is_unknown
        kind, rejects_null = self.describe_type(reflected["type"]), not reflected["nullable"]
        return Column(kind, has_default, rejects_null, is_generated="computed" in reflected)

    def describe_type(self, declared: Any) -> ColumnType:
        """Convert one of SQLAlchemy's types."""
        if isinstance(declared, sa.Enum):
            return ColumnType("str", labels=tuple(declared.enums))
        if isinstance(declared, sa.String):
            return ColumnType("str", size=declared.length)
        if isinstance(declared, sa.Integer):
            sizes = ((sa.SmallInteger, 16), (sa.BigInteger, 64))
            return describe_int(next((n for kind, n in sizes if isinstance(declared, kind)), 32))
        for classes, kind in _PLAIN_KINDS:
            if isinstance(declared, classes):
                return ColumnType(kind)
        if not isinstance(declared, sa.Numeric):
            return ColumnType("other")
        if declared.precision is None:
            return ColumnType("Decimal")
        return ColumnType("Decimal", size=declared.precision, scale=declared.scale or 0)

    # New tables

    def choose_types(
        self, summaries: Mapping[str, Summary], key: Sequence[str]
    ) -> dict[str, SqlType]:
        """Return the SQL type for each column of a new table."""
        types = {name: self.choose_type(name, summary) for name, summary in summaries.items()}
        return types | self.choose_key_types({name: types[name] for name in key})

    def choose_type(self, name: str, summary: Summary) -> SqlType:
        """Return the SQL type for a new column, which is text if its kind has none."""
        return self.new_types.get(check_common_kind(name, summary), self.new_types["str"])

    def choose_key_types(self, key: dict[str, SqlType]) -> dict[str, SqlType]:
        """Adapt the results of :meth:`choose_type` to the columns of a primary key."""
        return key

    # Values

    def check_values(self, values: Sequence[Any]) -> None:
        """Raise UnfitValue for a converted value that no column of this database can store."""

    def encode_cells(self, values: list[Any]) -> list[Any]:
        """Encode the converted values of a column."""
        return encode_for_binding(values)

    def encode_rows(self, columns: Iterable[Sequence[Any]]) -> list[Any]:
        """Combine columns of encoded cells to the rows that the writer takes."""
        return [*zip(*columns, strict=True)]


def describe_int(bits: int, *, is_unsigned: bool = False) -> ColumnType:
    """Return the type of an integer of this width."""
    start = 0 if is_unsigned else -(2 ** (bits - 1))
    return ColumnType("int", ints=range(start, start + 2**bits))


def group_index_columns(rows: Iterable[Sequence[Any]]) -> list[list[str]]:
    """Group pairs of an index and a column, and omit each index with a column of None."""
    indexes: dict[Any, list[Any]] = {}
    for index, column in rows:
        indexes.setdefault(index, []).append(column)
    return [columns for columns in indexes.values() if None not in columns]
