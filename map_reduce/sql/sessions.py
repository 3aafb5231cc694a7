"""Configures a connection's session on the server."""

from __future__ import annotations

import sqlalchemy as sa

from map_reduce.sql.backends import get_server_backend


def disable_idle_timeouts(connection: sa.Connection, backend: str) -> None:
    get_server_backend(connection).disable_idle_timeouts(connection)
