"""Makes a query return values that a load stores unchanged, or fail with the cast to use."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import sqlalchemy as sa

from map_reduce.sql.backends import postgresql_reader
from map_reduce.sql.failures import ReadError
from map_reduce.sql.values import UnfitValue

Converters = list[Callable[[Sequence[Any]], Sequence[Any]] | None]
"""For each column of a result, the function that completes its values, if it needs one."""

_MYSQL_FLOAT = 4


def keep_values(connection: sa.Connection) -> None:
    """Prepare a connection for a query, inside the query's transaction."""
    if connection.dialect.driver == "pymysql":
        # Imported lazily, because it needs the driver.
        from map_reduce.sql.backends.mysql_reader import keep_floats

        keep_floats(connection.connection.dbapi_connection)
    elif install := postgresql_reader.INSTALLERS.get(connection.dialect.driver):
        install(connection.connection.dbapi_connection)
        # A server with the setting 0 would round a float to 15 digits.
        connection.exec_driver_sql("SET LOCAL extra_float_digits = 2")


def find_converters(result: sa.CursorResult[Any]) -> Converters:
    """Return the converters for a result. Raise ReadError if a column's values can be rounded."""
    cursor: Any = result.cursor
    description = cursor.description or ()
    if result.dialect.driver in postgresql_reader.INSTALLERS:
        return [postgresql_reader.find_converter(type_id) for _, type_id, *_ in description]
    is_exact = hasattr(getattr(cursor, "_result", None), "has_exact_floats")
    if result.dialect.name in ("mysql", "mariadb") and not is_exact:
        for name, type_id, *_ in description:
            if type_id == _MYSQL_FLOAT:
                raise ReadError(
                    f"the column {name!r} is a FLOAT, which the server rounds to six digits unless "
                    f"PyMySQL can prepare the query. Select cast({name} as double) instead"
                )
    return [None] * len(description)


def convert_columns(
    names: Sequence[str], columns: Iterable[Sequence[Any]], converters: Converters
) -> tuple[tuple[Any, ...], ...]:
    """Return the final values of a batch's columns."""
    converted = []
    for name, values, convert in zip(names, columns, converters, strict=True):
        try:
            converted.append(tuple(values if convert is None else convert(values)))
        except (UnfitValue, ValueError, RecursionError) as error:
            problem = str(error) if isinstance(error, UnfitValue) else f"is unreadable ({error})"
            raise ReadError(
                f"a value in the query's column {name!r} {problem.replace('{column}', name)}. "
                f"To read the column unchanged, select {name}::text"
            ) from None
    return tuple(converted)
