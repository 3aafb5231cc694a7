"""Divides a query into ranges in the script, and streams a range's rows in a worker.

The first and the last range are open-ended, and NULL has its own range. So every value belongs to
exactly one range, even if it did not exist during planning.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise, repeat
from typing import Any

import sqlalchemy as sa

from map_reduce.errors import InputError
from map_reduce.sql.backends import get_server_backend
from map_reduce.sql.boundaries import find_boundaries, select_range
from map_reduce.sql.database import Database
from map_reduce.sql.description import DESCRIBERS, describe_query
from map_reduce.sql.exact_reading import Converters, convert_columns, find_converters, keep_values
from map_reduce.sql.failures import ReadError, report_as
from map_reduce.sql.fetching import fetch_batches
from map_reduce.sql.lock_waits import run_watched
from map_reduce.sql.parameters import convert_parameters
from map_reduce.sql.query_text import double_percent_operators, find_list_parameters
from map_reduce.sql.sqlite_file import SqliteFile
from map_reduce.util.native import compiled
from map_reduce.util.schema import UNKNOWN, Schema

DESCRIPTION_WAIT_S = 10
"""Maximum time to wait for a lock, when only the columns of a query are needed."""

_SUBQUERY = "map_reduce_rows"


@dataclass(frozen=True, repr=False)
class Range:
    """A part of a query's rows.

    Attributes:
        column: the column that selects the rows, or None for all rows.
        start: the inclusive lower boundary, or None.
        stop: the exclusive upper boundary, or None. Without any boundary, the column is NULL.
        file: the script's view of a SQLite file.
    """

    column: str | None = None
    start: Any = None
    stop: Any = None
    file: SqliteFile | None = None

    def __repr__(self) -> str:
        if self.column is None:
            return "<all rows>"
        if self.start is None and self.stop is None:
            return f"<rows with {self.column} NULL>"
        lower = "" if self.start is None else f"{self.start} <= "
        upper = "" if self.stop is None else f" < {self.stop}"
        return f"<rows with {lower}{self.column}{upper}>"


@dataclass(frozen=True)
class Query:
    """A query. Iterating over it yields its current ranges.

    Attributes:
        text: the result of ``prepare_query``.
    """

    database: Database
    text: str
    params: dict[str, Any]
    split_by: str | None

    def __iter__(self) -> Iterator[Range]:
        file = SqliteFile.find(self.database.path) if self.database.path else None
        boundaries = []
        if self.split_by is not None:
            boundaries = self._find_boundaries(self.split_by)
        if not boundaries:
            yield Range(file=file)
            return
        for start, stop in pairwise([None, *boundaries, None]):
            yield Range(self.split_by, start, stop, file)
        yield Range(self.split_by, file=file)

    def read(self, part: Range) -> Iterator[dict[str, Any]]:
        """Yield the rows of one range."""
        if part.file is not None:
            part.file.check_visible()
            # The query would also wait for a writer's lock, but silently.
            run_watched(self.database, "the query", _read_file_header, connect=self._connect)
        with self._connect() as connection:
            connection.execution_options(stream_results=True)
            result = self._select(connection, part)
            try:
                names = tuple(result.keys())
                _check_names(names, is_renamed=part.file is not None and part.column is not None)
                converters = find_converters(result)
                for rows in fetch_batches(result):
                    yield from _to_dicts(names, rows, converters)
            finally:
                self.database.rules.discard_rest(result)

    def describe(self) -> Schema:
        """Return the result's columns without running the query, or ``UNKNOWN``."""
        if not self.database.rules.can_describe:
            return UNKNOWN
        # Not every valid statement can be described. A run reports the errors that matter.
        with suppress(InputError):
            if self.database.path:
                # Connecting would create a missing file.
                SqliteFile.find(self.database.path)
            with self._connect() as connection:
                if connection.dialect.driver in DESCRIBERS:
                    self.database.rules.limit_lock_wait(connection, DESCRIPTION_WAIT_S)
                    text = self._get_text(connection, has_bounds=False)
                    return describe_query(connection, text, self._get_params(connection))
        return UNKNOWN

    def _find_boundaries(self, name: str) -> list[Any]:
        def find(connection: sa.Connection) -> list[Any]:
            column = _as_subquery_column(self._get_text(connection, has_bounds=False), name)
            return find_boundaries(connection, column, self._get_params(connection))

        try:
            return run_watched(self.database, "the query", find, connect=self._connect)
        except ReadError as error:
            # The database reports a missing column under our own name for the subquery.
            if f"{_SUBQUERY}.{name}" not in str(error):
                raise
            raise ReadError(
                f"{error}\nsplit_by={name!r} must name exactly one column that the query selects"
            ) from None

    @contextmanager
    def _connect(self) -> Iterator[sa.Connection]:
        context = f"the query on {self.database} failed"
        with report_as(ReadError, context), self.database.connect() as connection:
            backend = get_server_backend(connection)
            # A cursor is idle while the pipeline's later steps process its rows.
            backend.disable_idle_timeouts(connection)
            backend.stop_with_client(connection)
            backend.begin_read(connection)
            keep_values(connection)
            yield connection

    def _get_text(self, connection: sa.Connection, *, has_bounds: bool) -> sa.TextClause:
        """Return the query. ``has_bounds`` says whether its statement adds parameters."""
        text = self.text
        # SQLAlchemy escapes % for all other drivers. pg8000 needs that only with parameters.
        if connection.dialect.driver == "pg8000" and (self.params or has_bounds):
            text = double_percent_operators(text)
        names = find_list_parameters(text)
        return sa.text(text).bindparams(*(sa.bindparam(name, expanding=True) for name in names))

    def _get_params(self, connection: sa.Connection) -> dict[str, Any]:
        return convert_parameters(self.params, self.text, connection.dialect)

    def _select(self, connection: sa.Connection, part: Range) -> sa.CursorResult[Any]:
        """Start the statement that selects a range's rows."""
        has_bounds = part.start is not None or part.stop is not None
        text = self._get_text(connection, has_bounds=has_bounds)
        params = self._get_params(connection)
        if part.column is None:
            return connection.execute(text, params)
        column = _as_subquery_column(text, part.column)
        condition = select_range(column, part.start, part.stop, self.database.rules)
        # The condition adds the subquery to the FROM clause.
        return connection.execute(sa.select(sa.text("*")).where(condition), params)


def _as_subquery_column(text: sa.TextClause, name: str) -> sa.ColumnElement[Any]:
    """Turn a query into a subquery, and return its column of the given name."""
    column: sa.ColumnClause[Any] = sa.column(sa.quoted_name(name, quote=True))
    return text.columns(column).subquery(_SUBQUERY).c[name]


def _read_file_header(connection: sa.Connection) -> None:
    connection.exec_driver_sql("PRAGMA schema_version").close()


def _to_dicts(
    names: tuple[str, ...], rows: Sequence[Sequence[Any]], converters: Converters
) -> Iterable[dict[str, Any]]:
    if not names:
        return ({} for _ in rows)
    columns = convert_columns(names, zip(*rows, strict=True), converters)
    if compiled is not None:
        return compiled.rows_of(names, columns)
    return map(dict, map(zip, repeat(names), zip(*columns, strict=True)))


def _check_names(names: Sequence[str], *, is_renamed: bool) -> None:
    """Raise ReadError if a dict cannot hold all columns.

    Args:
        is_renamed: whether a second ``id`` is named ``id:1``, as in a subquery of SQLite.
    """
    for name in names:
        stem, _, number = name.rpartition(":")
        was_renamed = is_renamed and number.isdigit() and stem in names
        if was_renamed or names.count(name) > 1:
            raise ReadError(
                f"the query has several columns named {stem if was_renamed else name!r}, but a row "
                "is a dict. Give them different names with AS"
            )
