"""Warns if a table's rows keep bringing new dict keys, as they do if ids are used as keys.

Each key becomes a column or a struct field, which has a cell in every row. So time and memory grow
with the square of the number of such rows. The limit counts rows instead of keys, so that it does
not affect a wide table whose rows have the same keys. Exceeding it is not an error, because the
table is still correct, and whether it fits in memory depends on the machine.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

from map_reduce.util.native import kinds_of
from map_reduce.util.user_warnings import warn

ROWS_WITH_NEW_KEYS_MAX = 15_000
"""Number of rows that can bring a new key without a warning. Such a table has 225 million cells."""

_DEPTH_MAX = 8
"""Maximum depth to which cells are searched, because a cell can contain itself."""

_CONTAINERS = (dict, list, tuple)

_KeyPath = tuple[str, ...]


class KeyGrowth:
    """Counts the rows of a table that bring new keys, and warns once above the limit."""

    def __init__(self) -> None:
        self._rows = 0
        self._has_warned = False
        self._keys: set[_KeyPath] = set()
        self._first_rows = 0
        self._last_schema: Any = None

    def add_row(self, key: Any) -> None:
        """Count a row that has brought the new key ``key``."""
        self._count(1, key)

    def add_table(self, schema: Any, rows: int) -> None:
        """Count the rows of a further table or file, assuming that each new key has its own row."""
        previous = self._last_schema
        self._last_schema = schema
        if previous is None:
            self._first_rows = rows
            return
        if schema == previous:
            return
        keys = set(_iter_key_paths(schema))
        if not self._keys:
            # The first table can simply be wide, so count only those of its keys that do not recur.
            self._keys.update(_iter_key_paths(previous))
            self._rows += min(self._first_rows, len(self._keys - keys))
        if new := keys - self._keys:
            self._keys |= new
            self._count(min(rows, len(new)), ".".join(min(new)))

    def _count(self, rows: int, key: Any) -> None:
        self._rows += rows
        if self._rows > ROWS_WITH_NEW_KEYS_MAX and not self._has_warned:
            self._has_warned = True
            warn(
                f"more than {ROWS_WITH_NEW_KEYS_MAX:,} rows each bring a new dict key, such as "
                f"{key!r}. A table has a cell for every key in every row, so it is slow to build "
                'and can exhaust the memory. Turn such keys into values with map(), as in [{"key": '
                'key, "value": value} for key, value in cells.items()], or save the items as '
                '"jsonl"',
                subject="rows with new dict keys",
            )


def check_key_growth(cells: Sequence[Any]) -> None:
    """Warn if too many of a column's dicts, at any depth, bring a new key."""
    if len(cells) <= ROWS_WITH_NEW_KEYS_MAX:
        return
    if not isinstance(next((cell for cell in cells if cell is not None), None), _CONTAINERS):
        return
    for _ in range(_DEPTH_MAX):
        dicts = [cell for cell in cells if isinstance(cell, dict)]
        _check_dicts(dicts)
        lists = [cell for cell in cells if isinstance(cell, list | tuple) and _can_nest(cell)]
        cells = [*chain.from_iterable(map(dict.values, dicts)), *chain.from_iterable(lists)]
        if kinds_of(cells).isdisjoint(_CONTAINERS):
            return


def _can_nest(values: Sequence[Any]) -> bool:
    """Return whether a sequence can contain dicts, without scanning a long list of numbers."""
    return bool(values) and (isinstance(values, tuple) or isinstance(values[0], _CONTAINERS))


def _check_dicts(dicts: list[dict[Any, Any]]) -> None:
    if len(set(chain.from_iterable(dicts))) <= ROWS_WITH_NEW_KEYS_MAX:
        return
    growth = KeyGrowth()
    keys: set[Any] = set()
    for cell in dicts:
        if not keys.issuperset(cell):
            growth.add_row(next(key for key in cell if key not in keys))
            keys.update(cell)


def _iter_key_paths(fields: Any, parent: _KeyPath = ()) -> Iterator[_KeyPath]:
    """Yield the path of each field in a schema, including nested fields."""
    for field in fields:
        path = (*parent, field.name)
        yield path
        if count := field.type.num_fields:
            yield from _iter_key_paths(map(field.type.field, range(count)), path)
