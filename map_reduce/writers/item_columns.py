"""Divides the items of a pipeline into columns, for CSV, Parquet and tables alike.

A column is identified by its side and its field, and gets its name only when all columns are
known. So the right ``id`` of a join stays apart from the left ``id``, even in a task in which no
row has a left side.

    {"id": 1}                 ("0", "id")                  id
    ({"id": 1}, {"id": 2})    ("0", "id"), ("1", "id")     id, id_right
    (None, {"id": 2})         ("1", "id")
    ("a", 5)                  ("0", "key"), ("1", "value")

Each join of a join adds a digit to the side. Columns are ordered by side, and then by their first
appearance.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

from map_reduce.writers.csv_cells import looks_like_formula
from map_reduce.writers.fields import fields_of
from map_reduce.writers.formats import unwritable_item_error
from map_reduce.writers.text import encode_lines

ItemColumn = tuple[str, str]
"""A side and a field."""

ItemRow = tuple[tuple[ItemColumn, ...], list[Any]]
"""The columns of an item, and its cell for each."""

_LEFT, _RIGHT = "0", "1"

_OPTIONAL = "?"
"""Ends the side of a column for a None or an empty item, which can also stand for missing fields.
Such a column is left out if its side has others."""

EMPTY_COLUMN: ItemColumn = (_LEFT + _OPTIONAL, "value")
"""The column of an item without contents."""


def split_item(item: Any) -> ItemRow:
    """Return an item's columns and cells. Raises OutputError if two fields have the same name."""
    try:
        if (fields := fields_of(item)) is not None:
            row = _row(_LEFT, fields)
        elif isinstance(item, tuple) and len(item) == 2:
            row = _split_pair(item, "")
        elif isinstance(item, tuple | list):
            row = _row(_LEFT, _numbered("column", item))
        else:
            row = _single(_LEFT, "value", item)
    except ValueError as error:
        advice = "Give its fields different names with map()"
        raise unwritable_item_error("a row", item, str(error), advice) from error
    return row if row[0] else ((EMPTY_COLUMN,), [None])


def _split_pair(pair: tuple[Any, ...], side: str) -> ItemRow:
    left, right = pair
    left_row, right_row = _split_side(left, side + _LEFT), _split_side(right, side + _RIGHT)
    if left_row is None:
        if left is None and right_row is not None:  # a missing side
            return right_row
        if isinstance(left, tuple):
            left_row = _row(side + _LEFT, _numbered("key", left))
        else:
            left_row = _single(side + _LEFT, "key", left)
    elif right is None:
        return left_row
    right_row = right_row or _single(side + _RIGHT, "value", right)
    return left_row[0] + right_row[0], left_row[1] + right_row[1]


def _split_side(value: Any, side: str) -> ItemRow | None:
    """Split a value with fields, or the pair of an earlier join. Returns None for other values."""
    if (fields := fields_of(value)) is not None:
        return _row(side, fields)
    return _split_pair(value, side) if _is_joined(value) else None


def _is_joined(value: Any) -> bool:
    return (
        type(value) is tuple
        and len(value) == 2
        and any(fields_of(half) is not None or _is_joined(half) for half in value)
    )


def _single(side: str, field: str, value: Any) -> ItemRow:
    return ((side + _OPTIONAL if value is None else side, field),), [value]


def _numbered(prefix: str, values: Sequence[Any]) -> dict[str, Any]:
    return {f"{prefix}_{at}": value for at, value in enumerate(values)}


def _row(side: str, fields: Mapping[Any, Any]) -> ItemRow:
    return _columns(side, *fields), [*fields.values()]


@lru_cache(maxsize=256, typed=True)
def _columns(side: str, *keys: Any) -> tuple[ItemColumn, ...]:
    texts = (key if isinstance(key, str) else str(key) for key in keys)
    fields = [encode_lines([text]).decode("utf-8", "replace") for text in texts]
    if len(set(fields)) < len(fields):
        raise ValueError(f"several columns would be named {max(fields, key=fields.count)!r}")
    return tuple((side, field) for field in fields)


def name_columns(columns: Iterable[ItemColumn]) -> dict[ItemColumn, str]:
    """Return the columns of a file or table in their order, each with a different name.

    Args:
        columns: those of all items, in the order of their appearance; they can repeat.
    """
    unique = dict.fromkeys(columns)
    sides = {side for side, _ in unique}
    needless = {
        side
        for side in sides
        if side.endswith(_OPTIONAL)
        and any(other != side and other.startswith(side[:-1]) for other in sides)
    }
    ordered = sorted((column for column in unique if column[0] not in needless), key=_side)
    owners = {column[1]: column for column in reversed(ordered)}
    names = {}
    for column in ordered:
        name = column[1]
        while owners.setdefault(name, column) != column:
            name += "_right"
        names[column] = name
    return names


def columns_to_report(columns: Iterable[ItemColumn]) -> tuple[ItemColumn, ...]:
    """Return the columns for a task's part, or none if the names in its file say the same.

    Parts are kept in the job's records, which have little room.
    """
    columns = tuple(columns)
    is_plain = all(side == _LEFT and not looks_like_formula(field) for side, field in columns)
    return () if is_plain else columns


def columns_of_names(names: Iterable[str]) -> tuple[ItemColumn, ...]:
    """Return the columns of a file whose part reports none."""
    return tuple((_LEFT, name) for name in names)


def _side(column: ItemColumn) -> str:
    return column[0]


class ColumnUnion:
    """The columns of the rows so far. A column keeps its position when others are added.

    Attributes:
        columns: in the order of their positions.
    """

    def __init__(self, columns: Iterable[ItemColumn] = ()) -> None:
        self.columns = tuple(columns)
        self._positions = {column: at for at, column in enumerate(self.columns)}

    def add(self, row: ItemRow) -> list[Any]:
        """Return the row's cells at the positions of their columns, with None for the others."""
        columns, cells = row
        if columns == self.columns:
            return cells
        known = self._positions
        positions = [known.setdefault(column, len(known)) for column in columns]
        if len(known) > len(self.columns):
            self.columns = tuple(known)
        placed = [None] * len(known)
        for at, cell in zip(positions, cells, strict=True):
            placed[at] = cell
        return placed

    def select(
        self, rows: Iterable[list[Any]], columns: Iterable[ItemColumn]
    ) -> Iterator[list[Any]]:
        """Yield the cells in these columns, of rows that :meth:`add` has returned at any time."""
        positions = [self._positions.get(column, len(self.columns)) for column in columns]
        return ([row[at] if at < len(row) else None for at in positions] for row in rows)
