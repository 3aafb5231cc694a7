"""Lets a filter or join drop a table's rows before they are converted to dicts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from operator import length_hint
from types import FunctionType
from typing import Any

from map_reduce.util.native import compiled

UNCHECKED = "unchecked function"
"""The attribute in which a step's wrapper keeps the step's own function."""


class _WatchedRows:
    """A proxy for lazy rows. Iteration uses ``watcher``, and other attributes are delegated."""

    def __init__(self, rows: Any, watcher: Iterator[Any]) -> None:
        self._rows = rows
        self._watcher = watcher

    def __iter__(self) -> Iterator[Any]:
        return self._watcher

    def __length_hint__(self) -> int:
        return length_hint(self._rows)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._rows, name)


LAZY_ROW_TYPES = () if compiled is None else (compiled.RowIterator, _WatchedRows)


def keep_lazy(items: Iterator[Any], watcher: Iterator[Any]) -> Iterable[Any]:
    """Return an iterable that yields from ``watcher``, which is an iterator over ``items``.

    If the items are lazy rows, the result exposes their attributes too.
    """
    return _WatchedRows(items, watcher) if _is_lazy(items) else watcher


def _is_lazy(items: Any) -> bool:
    return type(items) in LAZY_ROW_TYPES


def skip_by_key(
    items: Any,
    names: tuple[Any, ...],
    table: dict[Any, Any],
    keeps_matches: bool,
    can_skip: Callable[[list[Any]], bool],
) -> None:
    """If the items are lazy rows, make their reader skip rows that a join would drop.

    ``can_skip`` receives the key columns, and can prevent that.
    """
    if not (_is_lazy(items) and (columns := dict(items.columns())).keys() >= {*names}):
        return
    if length_hint(items) and can_skip([columns[name] for name in names]):
        items.match(tuple((name, columns[name]) for name in names), table, keeps_matches)


class RowNarrower:
    """Decodes only the columns that a filter function reads, if the filter drops most rows."""

    def __init__(self, function: Any) -> None:
        # The order check's wrapper reads no columns itself (``pipeline/checked_steps.py``).
        is_plain = type(function) is FunctionType
        self._function = vars(function).get(UNCHECKED, function) if is_plain else function
        self._names: set[Any] | None = None
        self._rows = 0
        self._has_narrowed = False

    def narrow(self, items: Any, passed: int) -> bool:
        """Restrict lazy rows to the filter's columns if worthwhile. Return True if so.

        Args:
            passed: the number of earlier rows that had to be fully decoded.
        """
        if not _is_lazy(items):
            return False
        if not self._rows:
            # Imported lazily, because only this case needs bytecode analysis.
            from map_reduce.analysis.column_usage import find_accessed_keys

            self._names = find_accessed_keys(self._function)
        drops_most = 2 * passed <= self._rows
        self._rows += length_hint(items)
        if self._names is None or not drops_most:
            # Watched rows are shared by several streams, so undo any earlier narrowing.
            if self._has_narrowed and type(items) is _WatchedRows:
                items.narrow(items.columns())
            return False
        seen = tuple(column for column in items.columns() if column[0] in self._names)
        if len(seen) == len(items.columns()):
            return False
        items.narrow(seen)
        self._has_narrowed = True
        return True
