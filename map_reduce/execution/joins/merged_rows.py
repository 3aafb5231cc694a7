"""Merges each pair of a join into a single row, for ``merge=True``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

from map_reduce.errors import shown
from map_reduce.plan.plan import ItemKey, PlanFunction
from map_reduce.util.column_names import AnySpellingRow, find_name
from map_reduce.util.native import compiled
from map_reduce.writers.columns import PIPELINE, distinct_names

ColumnNames = tuple[Any, ...]


class MergeRows(PlanFunction, frozen=True):
    """Merges the two rows of a joined pair into one row.

    ``shared`` lists the key columns that have the same name on both sides.
    """

    shared: ColumnNames

    @classmethod
    def for_keys(cls, *keys: ItemKey) -> MergeRows:
        """Return the merge function for a join, given its left and its right key."""
        left, right = (key if isinstance(key, tuple) else (key,) for key in keys)
        pairs = zip(left, right, strict=False)
        shared = (one for one, other in pairs if not callable(one) and one == other)
        return cls(tuple(dict.fromkeys(shared)))

    @property
    def direct(self) -> Callable[[Any], Any]:
        """An equivalent function that builds each row in one pass, in the C extension.

        It assumes that both rows are dicts with all of the ``shared`` columns, and that a repeated
        name is unique after it has been renamed once. It passes any other pair to ``__call__``.
        """
        if compiled is None:
            return self.__call__
        return compiled.make_row_merger(self.shared, _rename_once, self.__call__)

    def __call__(self, pair: tuple[Any, ...]) -> dict[Any, Any]:
        if len(pair) == 2:
            left, right = pair
        else:
            left, right, blanks = pair
            are_dicts = type(left) is dict and type(right) is dict
            if not are_dicts or len(left) < len(blanks[0]) or len(right) < len(blanks[1]):
                left, right = self._fill(left, right, blanks)
        try:
            row = {**left, **right}
        except TypeError:
            raise _make_non_dict_error(left, right) from None
        if len(row) + len(self.shared) == len(left) + len(right):
            for name in self.shared:
                if name not in left or name not in right:
                    break
                row[name] = left[name]
            else:
                return row
        row = {**left}
        for name, new in name_right_columns(tuple(left), tuple(right), self.shared):
            row[new] = right[name]
        return row

    def _fill(self, left: Any, right: Any, blanks: tuple[Any, Any]) -> tuple[Any, Any]:
        """Fill in the absent columns of each optional side with None (``side_columns.py``)."""
        filled_left = _fill_row(left, blanks[0])
        filled_right = _fill_row(right, blanks[1])
        if left is None and isinstance(right, Mapping):
            keys = _find_shared_key_columns(tuple(filled_left), tuple(filled_right), self.shared)
            filled_left = filled_left | {name: filled_right[name] for name in keys}
        return filled_left, filled_right


@lru_cache(maxsize=4096)
def _rename_once(name: str) -> str:
    return PIPELINE.repeated_name.format(name=name)


def _fill_row(row: Any, blank: dict[Any, None]) -> Any:
    if row is None:
        return blank
    if not (type(row) is dict or isinstance(row, Mapping)) or len(row) >= len(blank):
        return row
    if type(row) is AnySpellingRow:
        return {name: row.get(find_name(name, row) or name) for name in blank}
    return {**blank, **row}


@lru_cache(maxsize=256)
def name_right_columns(
    left: ColumnNames, right: ColumnNames, shared: ColumnNames
) -> list[tuple[Any, Any]]:
    """Return (original name, merged name) for each column that the right row adds to the left."""
    keys = _find_shared_key_columns(left, right, shared)
    added = [name for name in right if name not in keys]
    names = distinct_names([("", name) for name in (*left, *added)], PIPELINE)
    return list(zip(added, names[len(left) :], strict=True))


@lru_cache(maxsize=256)
def _find_shared_key_columns(
    left: ColumnNames, right: ColumnNames, shared: ColumnNames
) -> list[Any]:
    """Return the key columns that have exactly the same spelling on both sides."""
    spellings = ((find_name(key, left) or key, find_name(key, right) or key) for key in shared)
    return [one for one, other in spellings if one == other and one in left and one in right]


def _make_non_dict_error(left: Any, right: Any) -> TypeError:
    side, item = ("right", right) if isinstance(left, Mapping) else ("left", left)
    return TypeError(
        f"merge=True needs dicts, but the {side} item is {shown(item)}, of type "
        f"{type(item).__name__}. Make dicts with map() first, or omit merge=True to get pairs"
    )
