"""Inserts encoded rows, in the fastest way that each driver has."""

from __future__ import annotations

import io
from contextlib import closing
from typing import Any

import sqlalchemy as sa

from map_reduce.sql.batches import Run
from map_reduce.sql.database import POSTGRESQL
from map_reduce.sql.table import Table


def insert_run(connection: sa.Connection, table: Table, run: Run) -> None:
    """Insert rows in their order, as part of the connection's transaction."""
    target = f"{table.quoted} ({', '.join(map(table.quote, run.names))})"
    if table.database.backend == POSTGRESQL:
        _copy(connection, f"COPY {target} FROM STDIN (ENCODING 'UTF8')", run.data)
        return
    placeholder = "?"
    if connection.dialect.paramstyle != "qmark":
        placeholder = "%s"
        target = target.replace("%", "%%")
    placeholders = ", ".join([placeholder] * len(run.names))
    statement = f"INSERT INTO {target} VALUES ({placeholders})"
    connection.exec_driver_sql(statement, [*map(tuple, run.data)])


def _copy(connection: sa.Connection, statement: str, data: bytes) -> None:
    driver = connection.dialect.driver
    cursor: Any = connection.connection.cursor()
    with closing(cursor):
        if driver == "psycopg":
            with cursor.copy(statement) as copy:
                copy.write(data)
        elif driver == "pg8000":
            cursor.execute(statement, stream=io.BytesIO(data))
        else:
            cursor.copy_expert(statement, io.BytesIO(data))
