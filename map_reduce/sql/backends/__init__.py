"""The differences between databases, in one object for each.

A ``Backend`` describes a database's sessions, syntax, types and locks, and its ``Writer`` has the
statements that change a table. Start with ``base.py`` and ``writer.py``.
"""

from __future__ import annotations

import sqlalchemy as sa

from map_reduce.sql.backends.base import Backend
from map_reduce.sql.backends.mysql import MariaDb, MySql
from map_reduce.sql.backends.postgresql import PostgreSql
from map_reduce.sql.backends.sqlite import Sqlite

_BACKENDS = {"postgresql": PostgreSql(), "mysql": MySql(), "mariadb": MariaDb(), "sqlite": Sqlite()}


def get_backend(name: str) -> Backend:
    """Return the backend for a dialect's name. That of any other database can only read."""
    return _BACKENDS.get(name) or Backend()


def get_server_backend(connection: sa.Connection) -> Backend:
    """Return the backend for a connection. A URL of MySQL can also refer to MariaDB."""
    dialect = connection.dialect
    return get_backend("mariadb" if getattr(dialect, "is_mariadb", False) else dialect.name)
