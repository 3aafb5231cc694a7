"""The differences between databases, in one object for each.

A ``Backend`` describes a database's sessions, syntax, types and locks, and its ``Writer`` has the
statements that change a table. Start with ``base.py`` and ``writer.py``.
"""

from __future__ import annotations

import functools

import sqlalchemy as sa

from map_reduce.sql.backends.base import Backend


@functools.cache
def get_backend(name: str) -> Backend:
    """Return the backend for a dialect's name. Any other database's backend can only read."""
    # Imported lazily, because each of SQLAlchemy's dialects slows down the start of a worker.
    if name == "postgresql":
        from map_reduce.sql.backends.postgresql import PostgreSql

        return PostgreSql()
    if name in ("mysql", "mariadb"):
        from map_reduce.sql.backends.mysql import MariaDb, MySql

        return MySql() if name == "mysql" else MariaDb()
    if name == "sqlite":
        from map_reduce.sql.backends.sqlite import Sqlite

        return Sqlite()
    return Backend()


def get_server_backend(connection: sa.Connection) -> Backend:
    """Return the backend for a connection. A URL of MySQL can also refer to MariaDB."""
    dialect = connection.dialect
    return get_backend("mariadb" if getattr(dialect, "is_mariadb", False) else dialect.name)
