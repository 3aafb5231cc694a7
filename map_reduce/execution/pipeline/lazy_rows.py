"""Lets a filter or a join that comes first after a table drop rows before they become dicts."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import length_hint
from typing import Any

from map_reduce.util.native import compiled


class _WatchedRows:
    """Lazy rows that are taken through another iterator. All methods are those of the rows."""

    def __init__(self, rows: Any, watcher: Iterator[Any]) -> None:
        self._rows = rows
        self._watcher = watcher

    def __iter__(self) -> Iterator[Any]:
        return self._watcher

    def __length_hint__(self) -> int:
        return length_hint(self._rows)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._rows, name)


def keep_lazy(items: Iterator[Any], watcher: Iterator[Any]) -> Iterable[Any]:
    """Return an iterator that yields the items, in a form that is lazy if they are."""
    return _WatchedRows(items, watcher) if _is_lazy(items) else watcher


def _is_lazy(items: Any) -> bool:
    return compiled is not None and type(items) in (compiled.RowIterator, _WatchedRows)


def skip_by_key(
    items: Any, names: tuple[Any, ...], table: dict[Any, Any], keeps_matches: bool
) -> None:
    """If the items are lazy rows, let them skip some of those that a join would drop."""
    if _is_lazy(items) and (columns := dict(items.columns())).keys() >= {*names}:
        items.match(tuple((name, columns[name]) for name in names), table, keeps_matches)


class RowNarrower:
    """Gives the function of a filter only the columns that it can see, if most rows are dropped."""

    def __init__(self, function: Any) -> None:
        self._function = function
        self._names: set[Any] | None = None
        self._rows = 0
        self._has_narrowed = False

    def narrow(self, items: Any, passed: int) -> bool:
        """Narrow the items if they are lazy rows and that pays. Return whether they are narrowed.

        Args:
            passed: how many of the earlier rows were needed whole.
        """
        if not _is_lazy(items):
            return False
        if not self._rows:
            from map_reduce.util.column_usage import find_own_keys  # late: it reads bytecode

            self._names = find_own_keys(self._function)
        drops_most = 2 * passed <= self._rows
        self._rows += length_hint(items)
        if self._names is None or not drops_most:
            if self._has_narrowed and type(items) is _WatchedRows:  # they serve several streams
                items.narrow(items.columns())
            return False
        seen = tuple(column for column in items.columns() if column[0] in self._names)
        if len(seen) == len(items.columns()):
            return False
        items.narrow(seen)
        self._has_narrowed = True
        return True
