"""Names the target table of a load, and inspects it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql

from map_reduce.errors import ConfigError, OutputError, shown
from map_reduce.sql.columns import Column, describe_column
from map_reduce.sql.database import MYSQL, POSTGRESQL, Database

_POSTGRESQL_NAME_BYTES_MAX = 63

_POSTGRESQL_DOMAINS = sa.text(
    "SELECT column_name, COALESCE(character_maximum_length, numeric_precision), "
    "COALESCE(numeric_scale, datetime_precision), data_type ~ 'with time zone' "
    "FROM information_schema.columns WHERE domain_name IS NOT NULL "
    "AND table_name = :name AND table_schema = (SELECT nspname FROM pg_namespace n "
    "JOIN pg_class c ON c.relnamespace = n.oid WHERE c.oid = to_regclass(:quoted))"
)

_MYSQL_ENGINE = sa.text(
    "SELECT t.engine, e.transactions FROM information_schema.tables t "
    "LEFT JOIN information_schema.engines e ON e.engine = t.engine "
    "WHERE t.table_schema = COALESCE(:schema, DATABASE()) AND t.table_name = :name"
)


@dataclass(frozen=True, repr=False)
class Table:
    """A table, which need not exist."""

    database: Database
    schema: str | None
    name: str

    def __repr__(self) -> str:
        return f"the table {'.'.join(self.path)!r}"

    @property
    def path(self) -> tuple[str, ...]:
        return (self.name,) if self.schema is None else (self.schema, self.name)

    @property
    def quoted(self) -> str:
        """The name for a statement that is executed without parameters."""
        return ".".join(map(self.quote, self.path))

    def quote(self, name: str) -> str:
        """Quote a name for a statement that is executed without parameters."""
        mark = "`" if self.database.backend == MYSQL else '"'
        return mark + name.replace(mark, mark * 2) + mark

    def define(self, *columns: sa.Column[Any], prefixes: tuple[str, ...] = ()) -> sa.Table:
        """Return SQLAlchemy's description of this table, with the given columns."""
        options: dict[str, Any] = {}
        # The server's defaults can lack transactions, or most of Unicode.
        for dialect in ("mysql", "mariadb") if self.database.backend == MYSQL else ():
            options |= {f"{dialect}_engine": "InnoDB", f"{dialect}_charset": "utf8mb4"}
        return sa.Table(
            self.name,
            sa.MetaData(),
            *columns,
            schema=self.schema,
            prefixes=prefixes,
            quote=True,
            quote_schema=True,
            **options,
        )

    def find_columns(self, connection: sa.Connection) -> dict[str, Column] | None:
        """Return the table's columns, or None if the table does not exist.

        Raises:
            OutputError: the table does not support transactions.
        """
        inspector = sa.inspect(connection)
        if not inspector.has_table(self.name, self.schema):
            return None
        if self.database.backend == MYSQL:
            self._check_engine(connection)
        reflected = inspector.get_columns(self.name, self.schema)
        columns = {one["name"]: describe_column(one, self.database.backend) for one in reflected}
        if self.database.backend == MYSQL:
            # SQLAlchemy does not undo the quoting of a backtick.
            return {name.replace("``", "`"): column for name, column in columns.items()}
        if any(isinstance(one["type"], postgresql.DOMAIN) for one in reflected):
            self._add_domain_limits(connection, columns)
        return columns

    def _add_domain_limits(self, connection: sa.Connection, columns: dict[str, Column]) -> None:
        """Add the limits of columns whose type is a domain, which SQLAlchemy omits."""
        found = connection.execute(_POSTGRESQL_DOMAINS, {"name": self.name, "quoted": self.quoted})
        for name, size, scale, has_zone in found:
            column = columns[name]
            limited = replace(column.type, size=size, scale=scale, has_zone=has_zone)
            columns[name] = replace(column, type=limited)

    def _check_engine(self, connection: sa.Connection) -> None:
        names = {"schema": self.schema, "name": self.name}
        engine, has_transactions = connection.execute(_MYSQL_ENGINE, names).one()
        if has_transactions != "YES":
            kind = "is a view" if engine is None else f"has the engine {engine}"
            raise OutputError(
                f"{self} {kind}, so a failed load might not be rolled back. Use a table with "
                "ENGINE=InnoDB"
            )


def parse_table(database: Database, text: str) -> Table:
    """Parse "name" or "schema.name". Raise ConfigError for anything else."""
    parts = text.split(".") if isinstance(text, str) else []
    if len(parts) not in (1, 2) or not all(parts):
        raise ConfigError(f"table must be 'name' or 'schema.name', got {shown(text)}")
    for part in parts:
        check_name(part, database.backend)
    return Table(database, parts[0] if len(parts) == 2 else None, parts[-1])


def check_name(name: str, backend: str) -> None:
    """Raise OutputError for a name that the database would truncate, or cannot receive."""
    if not name or "\0" in name:
        raise OutputError(f"{name!r} cannot be a name in a database. Choose another name")
    if backend == POSTGRESQL and len(name.encode()) > _POSTGRESQL_NAME_BYTES_MAX:
        raise OutputError(
            f"PostgreSQL would truncate the name {name!r} to {_POSTGRESQL_NAME_BYTES_MAX} bytes. "
            "Choose a shorter name"
        )
