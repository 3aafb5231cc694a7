"""Chooses the values at which a query is divided into ranges of similar size, in the script.

Consecutive ids are divided evenly. All other columns are divided at their quantiles, which costs a
sort, but copes with skew and needs no arithmetic on the values. Any ascending boundaries give the
same rows, so a bad choice only costs time. SQLite's columns of mixed types are the exception.
"""

from __future__ import annotations

from datetime import date, datetime, timezone
from decimal import Decimal
from itertools import pairwise
from typing import Any

import sqlalchemy as sa

from map_reduce.sql.backends import get_backend
from map_reduce.sql.backends.base import Backend
from map_reduce.sql.failures import ReadError

RANGES_MIN = 8
RANGES_MAX = 256

ROWS_PER_RANGE = 100_000
"""The preferred size of a range. Each range costs a query, which without an index is a scan."""

_START = "map_reduce_start"
_STOP = "map_reduce_stop"

_UNTYPED = sa.types.NullType()
"""Makes SQLAlchemy pass a boundary to the driver as it is, without a cast."""


def find_boundaries(
    connection: sa.Connection, column: sa.ColumnElement[Any], params: dict[str, Any]
) -> list[Any]:
    """Return the values at which a new range of a subquery's column starts, in ascending order."""
    extent = sa.select(sa.func.min(column), sa.func.max(column), sa.func.count(column))
    low, high, count = connection.execute(extent, params).one()
    if not count:
        return []
    ranges = min(max(RANGES_MIN, count // ROWS_PER_RANGE), RANGES_MAX, count)
    if type(low) is type(high) is int and count <= high - low + 1 <= 2 * count:
        return [low + (high - low + 1) * number // ranges for number in range(1, ranges)]
    if get_backend(connection.dialect.name).has_mixed_columns:
        # Dates are strings here, and only the database can compare values of different types.
        boundaries = [*dict.fromkeys(_find_quantiles(connection, column, params, ranges))]
        is_mixed = isinstance(low, int | float) != isinstance(high, int | float)
        # If a UNION mixes numbers and strings, each of its branches orders them differently.
        if is_mixed and _count_in_ranges(connection, column, params, boundaries) != count:
            return []
        return boundaries
    if not any(isinstance(value, int | float | Decimal | date) for value in (low, high)):
        raise ReadError(
            f"split_by must name a column of numbers or dates, but {column.name!r} has values of "
            f"type {type(low).__name__}. Choose another column, or omit split_by"
        )
    quantiles = _find_quantiles(connection, column, params, ranges)
    return sorted({_to_utc(value) for value in quantiles if _is_boundary(value)})


def select_range(
    column: sa.ColumnElement[Any], start: Any, stop: Any, backend: Backend
) -> sa.ColumnElement[bool]:
    """Return the condition for a range's rows. Without any boundary, it selects NULL."""
    conditions: list[sa.ColumnElement[bool]] = []
    if start is not None:
        conditions.append(column >= sa.bindparam(_START, start, type_=_UNTYPED))
    if stop is not None:
        conditions.append(column < sa.bindparam(_STOP, stop, type_=_UNTYPED))
    return sa.and_(*conditions) if conditions else backend.match_null(column)


def _count_in_ranges(
    connection: sa.Connection,
    column: sa.ColumnElement[Any],
    params: dict[str, Any],
    boundaries: list[Any],
) -> int:
    """Return the total number of rows that the database finds in the boundaries' ranges."""
    backend = get_backend(connection.dialect.name)
    total = 0
    for start, stop in pairwise([None, *boundaries, None]):
        rows = sa.select(sa.func.count()).where(select_range(column, start, stop, backend))
        total += connection.execute(rows, params).scalar_one()
    return total


def _find_quantiles(
    connection: sa.Connection, column: sa.ColumnElement[Any], params: dict[str, Any], count: int
) -> list[Any]:
    """Divide the sorted values into ``count`` tiles, and return where the later tiles start."""
    tile = sa.func.ntile(sa.literal_column(str(count))).over(order_by=column)
    ranked = sa.select(column.label("v"), tile.label("tile")).where(column.is_not(None))
    tiles = ranked.subquery("map_reduce_tiles").c
    starts = sa.select(sa.func.min(tiles.v)).group_by(tiles.tile).order_by(tiles.tile)
    return [*connection.scalars(starts, params)][1:]


def _is_boundary(value: Any) -> bool:
    """Return False for NaN, infinity, and the strings that stand for dates that Python lacks."""
    if isinstance(value, float | Decimal):
        return Decimal(value).is_finite()
    return isinstance(value, int | date)


def _to_utc(value: Any) -> Any:
    # Python compares the times of one zone by their wall clock, which repeats an hour in autumn.
    if isinstance(value, datetime) and value.utcoffset():
        return value.astimezone(timezone.utc)
    return value
