"""Keeps a copy of a batch or of a combiner's values, to undo the changes of a failed call.

Reading the items again instead would repeat the steps that have made them.
"""

from __future__ import annotations

from typing import Any

from map_reduce.execution.shuffle.serialization import dump_lists, load_lists
from map_reduce.execution.shuffle.values_in_use import find_mutable_objects, has_mutable_values
from map_reduce.pickling.objects import is_pickled_as_list


class ItemSnapshot:
    """The state of some items before they are passed to a function that can change them."""

    def __init__(self, items: list[Any]) -> None:
        self._items = [*items]
        self._data = _pickle_items(items) if has_mutable_values(items) else None

    def is_complete(self) -> bool:
        """Return False if the copy is missing, or omits the contents of iterators."""
        if self._data is None:
            return not has_mutable_values(self._items)
        kinds = {*map(type, find_mutable_objects(self._items).values())}
        return not any(map(is_pickled_as_list, kinds))

    def restore(self) -> list[Any]:
        """Return the items as they were. Each call makes new copies of mutable items."""
        if self._data is None:
            return [*self._items]
        [items] = load_lists(self._data, "the items of a batch")
        return [*items]


def _pickle_items(items: list[Any]) -> bytes | None:
    """Return the pickle of the items, or None if they cannot be pickled."""
    try:
        return dump_lists(items, unread=True)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        return None
