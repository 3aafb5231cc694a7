"""Lets the first step after a table drop rows before they become dicts."""

from __future__ import annotations

from collections.abc import Callable
from operator import length_hint
from typing import Any

from map_reduce.util.native import compiled


def _is_lazy(items: Any) -> bool:
    return compiled is not None and type(items) is compiled.RowIterator


def skip_by_key(
    items: Any, names: tuple[Any, ...], table: dict[Any, Any], keeps_matches: bool
) -> None:
    """If the items are lazy rows, let them skip some of those that a join would drop."""
    if _is_lazy(items) and (columns := dict(items.columns())).keys() >= {*names}:
        items.match(tuple((name, columns[name]) for name in names), table, keeps_matches)


class RowNarrower:
    """Gives the function of a filter only the columns that it can see, if it drops most rows."""

    def __init__(self, function: Any) -> None:
        self._function = function
        self._names: set[Any] | None = None
        self._rows = 0

    def narrow(self, items: Any, passed: int) -> Callable[[], Any] | None:
        """Return the function that gives the current row whole, or None if all rows stay whole.

        Args:
            passed: how many of the earlier rows the filter has kept.
        """
        if not _is_lazy(items):
            return None
        if not self._rows:
            from map_reduce.util.function_needs import find_own_keys  # late: it reads bytecode

            self._names = find_own_keys(self._function)
        drops_most = 2 * passed <= self._rows
        self._rows += length_hint(items)
        if self._names is None or not drops_most:
            return None
        seen = tuple(column for column in items.columns() if column[0] in self._names)
        if len(seen) == len(items.columns()):
            return None
        items.narrow(seen)
        whole_row: Callable[[], Any] = items.whole_row
        return whole_row
