"""Defines ``Sql``, the input whose records are the rows of a query."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from map_reduce.errors import ConfigError, with_article
from map_reduce.source import Source
from map_reduce.sql.extra import require_sqlalchemy
from map_reduce.util.schema import Schema

if TYPE_CHECKING:
    from map_reduce.sql.reading import Query


class Sql(Source[dict[str, Any]]):
    """The result of a SQL query as input. Each item is a dict, with the driver's types.

    The rows are streamed, so the result can be larger than memory. This needs SQLAlchemy, and the
    database's driver.

    >>> from map_reduce import Sql
    >>> query = "select * from orders where city = :city"
    >>> Sql("sqlite:////data/shop.db", query, params={"city": "Rome"}, split_by="id")
    Sql('sqlite:////data/shop.db')

    Args:
        url: a database URL of SQLAlchemy, such as "postgresql+psycopg://user@host/shop".
        query: a single statement, with ``:name`` for each parameter.
        params: the value of each parameter, by name. After ``in``, it can be a list, a set, an
            array or a similar collection.
        split_by: a column of numbers or dates in the result, whose ranges are read in parallel.
            Each range is a separate transaction. Without it, one worker reads the whole result.

    Raises:
        ConfigError: an argument is invalid, or a package is missing.
    """

    def __init__(
        self,
        url: str,
        query: str,
        *,
        params: Mapping[str, Any] | None = None,
        split_by: str | None = None,
    ) -> None:
        _check_type("query", query, str, "a string")
        _check_type("params", params, Mapping | None, "a dict, with a value for each :name")
        _check_type("split_by", split_by, str | None, "the name of a column")
        require_sqlalchemy("Sql()")
        # Imported lazily, because SQLAlchemy is optional.
        from map_reduce.sql.database import parse_database
        from map_reduce.sql.query_text import prepare_query
        from map_reduce.sql.reading import Query

        self._database = parse_database(url)
        self._database.check_driver()
        backend = self._database.rules
        values = {name: backend.normalize_parameter(one) for name, one in (params or {}).items()}
        text = prepare_query(query, values, backend)
        prepared = Query(self._database, text, values, split_by)
        super().__init__(prepared, prepared.read)

    def _describe_query(self) -> Schema:
        """Ask the database for the result's columns."""
        return cast("Query", self._parts).describe()

    def __repr__(self) -> str:
        return f"Sql({self._database})"


def _check_type(name: str, value: object, kind: Any, expected: str) -> None:
    if not isinstance(value, kind):
        raise ConfigError(f"{name} must be {expected}, got {with_article(type(value).__name__)}")
