"""Lets a filter or a join that comes first after a table drop rows before they become dicts."""

from __future__ import annotations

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
    """Gives the function of a filter only the columns that it can see, if most rows are dropped."""

    def __init__(self, function: Any) -> None:
        self._function = function
        self._names: set[Any] | None = None
        self._rows = 0

    def narrow(self, items: Any, passed: int) -> bool:
        """Narrow the items if they are lazy rows and that pays. Return whether they are narrowed.

        Args:
            passed: how many of the earlier rows were needed whole.
        """
        if not _is_lazy(items):
            return False
        if not self._rows:
            from map_reduce.util.function_needs import find_own_keys  # late: it reads bytecode

            self._names = find_own_keys(self._function)
        drops_most = 2 * passed <= self._rows
        self._rows += length_hint(items)
        if self._names is None or not drops_most:
            return False
        seen = tuple(column for column in items.columns() if column[0] in self._names)
        if len(seen) == len(items.columns()):
            return False
        items.narrow(seen)
        return True
