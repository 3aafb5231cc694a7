"""Asks the database for the names and types of a query's columns, without running the query.

Each database needs its own method. For example, MySQL runs parts of a query despite ``LIMIT 0``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import sqlalchemy as sa

from map_reduce.sql import driver_facts as facts
from map_reduce.sql.query_text import list_sqlite_words, replace_sqlite_placeholders
from map_reduce.util.schema import UNKNOWN, Column, Schema

_NULL = "(NULL /* parameter */)"
"""Replaces each parameter in a view of SQLite, which cannot have any."""


class QueryColumn(Column, frozen=True):
    """A column of a query. Such columns stay in the script, and are never part of a plan.

    Attributes:
        kind: the type's name in ``driver_facts.py``, or "" if the type is unknown.
        scale: the number of decimal places of a Decimal, or None if it is not declared.
    """

    kind: str = ""
    scale: int | None = None


def describe_query(connection: sa.Connection, text: sa.TextClause, params: Any) -> Schema:
    """Return a query's columns, or ``UNKNOWN``. Raise the database's error if it rejects the query.

    The connection's driver must be in ``DESCRIBERS``.
    """
    compiled: Any = text.compile(connection)
    statement = compiled.construct_expanded_state(params)
    schema = Schema((*DESCRIBERS[connection.dialect.driver](connection, statement),))
    return schema if len(schema.by_name) == len(schema.columns) else UNKNOWN


def _make_column(name: str, kind: str, scale: int | None = None) -> QueryColumn:
    return QueryColumn(
        name,
        kind.removesuffix(facts.AWARE),
        has_zone=kind.endswith(facts.AWARE),
        kind=kind,
        scale=scale if kind == "Decimal" else None,
    )


def _get_values(connection: sa.Connection, statement: Any) -> Any:
    """Return a statement's parameters in the form that the driver takes."""
    is_positional = connection.dialect.positional
    return statement.positional_parameters if is_positional else statement.parameters


def _describe_in_postgresql(connection: sa.Connection, statement: Any) -> Iterator[QueryColumn]:
    empty = f"SELECT * FROM ({statement.statement}) AS map_reduce_rows WHERE false LIMIT 0"
    with connection.exec_driver_sql(empty, _get_values(connection, statement)) as result:
        cursor: Any = result.cursor
        for index, (name, type_id, *_) in enumerate(cursor.description if cursor else ()):
            kind = facts.POSTGRESQL_KINDS.get(type_id, "")
            yield _make_column(name, kind, _find_postgresql_scale(cursor, index))


def _find_postgresql_scale(cursor: Any, index: int) -> int | None:
    scale = cursor.description[index][5]
    # pg8000 omits the scale from its description.
    if fields := getattr(getattr(cursor, "_context", None), "columns", None):
        scale = (fields[index]["type_modifier"] - 4) & 0xFFFF
    # Larger numbers encode a negative scale, or none.
    return scale if scale in range(1001) else None


def _describe_in_mysql(connection: sa.Connection, statement: Any) -> Iterator[QueryColumn]:
    # Imported lazily, because it needs the driver.
    from map_reduce.sql.backends.mysql_reader import prepare

    driver: Any = connection.connection.dbapi_connection
    with closing(driver.cursor()) as cursor:
        query = cursor.mogrify(statement.statement, _get_values(connection, statement))
    for field in prepare(driver, query)[1]:
        kind = facts.MYSQL_KINDS.get(field.type_code, "")
        is_binary = field.charsetnr == facts.MYSQL_BINARY_CHARSET
        if kind == "str" and is_binary and field.type_code != facts.MYSQL_JSON:
            kind = "bytes"
        yield _make_column(field.name, kind, field.scale)


def _describe_in_sqlite(connection: sa.Connection, statement: Any) -> Iterator[QueryColumn]:
    """Define a temporary view, because a cursor of SQLite has no types."""
    query = replace_sqlite_placeholders(statement.statement, _NULL)
    # Even a temporary view counts as a write.
    connection.exec_driver_sql("PRAGMA query_only = OFF")
    connection.exec_driver_sql(f"CREATE TEMPORARY VIEW map_reduce_rows AS {query}")
    rows = connection.exec_driver_sql("PRAGMA temp.table_info(map_reduce_rows)").all()
    # A view renames a second "id" to "id:1".
    if any(re.search(r":\d+$", row.name) for row in rows):
        return
    # The types of a union are those of only one branch.
    has_types = "union" not in list_sqlite_words(query)
    for row in rows:
        kinds = (kind for word, kind in facts.SQLITE_KINDS.items() if word in row.type.upper())
        yield _make_column(row.name.replace(_NULL, "?"), next(kinds, "") if has_types else "")


DESCRIBERS: dict[str, Callable[[sa.Connection, Any], Iterator[QueryColumn]]] = {
    "psycopg": _describe_in_postgresql,
    "psycopg2": _describe_in_postgresql,
    "pg8000": _describe_in_postgresql,
    "pymysql": _describe_in_mysql,
    "pysqlite": _describe_in_sqlite,
}
"""The method for each driver whose types are known."""
