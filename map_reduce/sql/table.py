"""Names the target table of a load, and inspects it."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import sqlalchemy as sa

from map_reduce.errors import ConfigError, OutputError, did_you_mean, shown
from map_reduce.sql.backends import get_server_backend
from map_reduce.sql.backends.writer import LoadedColumn, TableName, Writer
from map_reduce.sql.columns import Column
from map_reduce.sql.database import Database


@dataclass(frozen=True, repr=False)
class Table:
    """A table, which need not exist."""

    database: Database
    schema: str | None
    name: str

    def __repr__(self) -> str:
        return repr(self.full_name)

    @property
    def full_name(self) -> TableName:
        path = (self.name,) if self.schema is None else (self.schema, self.name)
        return TableName(self.schema, self.name, ".".join(map(self.database.rules.quote, path)))

    def define(self, *parts: Any, prefixes: tuple[str, ...] = ()) -> sa.Table:
        """Return SQLAlchemy's description of this table, with these columns and constraints."""
        return sa.Table(
            self.name,
            sa.MetaData(),
            *parts,
            schema=self.schema,
            prefixes=prefixes,
            quote=True,
            quote_schema=True,
            **self.database.rules.table_options,
        )

    def make_writer(
        self, connection: sa.Connection, columns: Sequence[LoadedColumn] = ()
    ) -> Writer:
        backend = self.database.rules
        assert backend.writer is not None
        return backend.writer(connection, backend.quote, self.full_name, columns)

    def find_columns(
        self, connection: sa.Connection, key: Sequence[str] = ()
    ) -> dict[str, Column] | None:
        """Return the table's columns, or None if the table does not exist.

        Raises:
            OutputError: the table does not support transactions, or the key is not unique.
        """
        if not sa.inspect(connection).has_table(self.name, self.schema):
            return None
        # The server parses the values of a type that SQLAlchemy does not know. The filter applies
        # only to our own calls, and unlike catch_warnings() it is thread-safe.
        warnings.filterwarnings("ignore", "Did not recognize type", module=r"map_reduce\.sql\.")
        columns = get_server_backend(connection).find_columns(connection, self.full_name)
        if key:
            self._check_key(connection, columns, key)
        return columns

    def _check_key(
        self, connection: sa.Connection, columns: Mapping[str, Column], key: Sequence[str]
    ) -> None:
        for name in key:
            if name not in columns:
                raise OutputError(
                    f"the key has the column {name!r}, but {self} does not"
                    f"{did_you_mean(name, columns)}"
                )
        backend = self.database.rules
        if {*key} not in map(set, backend.find_unique_keys(connection, self.full_name)):
            quoted = ", ".join(map(backend.quote, key))
            raise OutputError(
                f"{self} has no primary key or unique constraint on exactly "
                f"{', '.join(map(repr, key))}, so a key could match several rows. To add one, "
                f"{backend.describe_new_key(self.full_name, quoted)}"
            )


def parse_table(database: Database, text: str) -> Table:
    """Parse "name" or "schema.name". Raise ConfigError for anything else."""
    parts = text.split(".") if isinstance(text, str) else []
    if len(parts) not in (1, 2) or not all(parts):
        raise ConfigError(f"table must be 'name' or 'schema.name', got {shown(text)}")
    for part in parts:
        database.rules.check_name(part)
    return Table(database, parts[0] if len(parts) == 2 else None, parts[-1])
