"""Gives each PostgreSQL driver the same interface. Workers import only the driver that they use."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

Query = Callable[[str], Any]
"""Runs a statement, and returns its first value. It neither commits nor rolls back."""


def _wrap_db_api(connection: Any) -> Query:
    def query(statement: str) -> Any:
        cursor = connection.cursor()
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None

    return query


def _connect_psycopg2(url: str, _: dict[str, Any]) -> Query:
    import psycopg2

    return _wrap_db_api(psycopg2.connect(url))


def _connect_psycopg(url: str, _: dict[str, Any]) -> Query:
    import psycopg

    return _wrap_db_api(psycopg.connect(url))


def _connect_pg8000(_: str, settings: dict[str, Any]) -> Query:
    import pg8000.dbapi

    return _wrap_db_api(pg8000.dbapi.connect(**settings))


def _connect_asyncpg(_: str, settings: dict[str, Any]) -> Query:
    import asyncpg

    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()

    def run(coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result()

    connection = run(asyncpg.connect(**settings))
    run(connection.execute("begin"))
    return lambda statement: run(connection.fetchval(statement))


def _connect_sqlalchemy(driver: str, url: str, _: dict[str, Any]) -> Query:
    import sqlalchemy

    connection = sqlalchemy.create_engine(url.replace(":", f"+{driver}:", 1)).connect()

    def query(statement: str) -> Any:
        result = connection.exec_driver_sql(statement)
        return result.scalar() if result.returns_rows else None

    return query


DRIVERS = {
    "psycopg2": _connect_psycopg2,
    "psycopg": _connect_psycopg,
    "pg8000": _connect_pg8000,
    "asyncpg": _connect_asyncpg,
    "sqlalchemy": partial(_connect_sqlalchemy, "psycopg2"),
}


def connect(driver: str, url: str, settings: dict[str, Any]) -> Query:
    """Open a connection that concurrent calls can share."""
    query = DRIVERS[driver](url, settings)
    lock = threading.Lock()

    def query_with_lock(statement: str) -> Any:
        with lock:
            return query(statement)

    return query_with_lock


_connections: dict[str, Query] = {}
_opening = threading.Lock()


def get_module_connection(name: str, open_connection: Callable[[], Query]) -> Query:
    """Return a connection that this module keeps for the life of the process."""
    with _opening:
        if name not in _connections:
            _connections[name] = open_connection()
        return _connections[name]
