"""Copies the items of a function's generator while the later steps consume them."""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from map_reduce.execution.cache.by_item.identity import is_immutable
from map_reduce.execution.calls.outcomes import pickle_result
from map_reduce.execution.shuffle.values_in_use import objects_in_use

RECORDED_BYTES_MAX = 32 << 20
RECORDED_ITEMS_MAX = 200_000
"""Limits for one call's results. A call with more is not stored."""


class Recording:
    """The items that an iterator has produced, each as it was at its ``yield``.

    Attributes:
        is_complete: whether all items so far have been copied.
    """

    def __init__(self, results: Iterator[Any], run: Callable[..., Any]) -> None:
        self.is_complete = True
        self._results = results
        self._run = run
        self._items: list[Any] = []
        self._pickled: list[int] = []
        self._size_bytes = 0
        # The items that the iterator could still reach after their yield, with their pickles.
        self._shared: list[tuple[Any, bytes]] = []

    def read(self) -> list[Any]:
        """Return a list with the next item, or an empty list at the end."""
        found = self._run(list, islice(self._results, 1))
        if not found:
            return []
        if is_immutable(found[0]):
            self._items += found
            self._size_bytes += sys.getsizeof(found[0])
        else:
            self._add_mutable(found)
        if self._size_bytes > RECORDED_BYTES_MAX or len(self._items) > RECORDED_ITEMS_MAX:
            self.is_complete = False
        return [found.pop()]

    def has_changed_items(self) -> bool:
        """Return whether the iterator can have completed an item, or seen a later step's change."""
        return any(pickle_result(item) != data for item, data in self._shared)

    def to_list(self) -> list[Any]:
        for index in self._pickled:
            self._items[index] = pickle.loads(self._items[index])
        return self._items

    def _add_mutable(self, found: list[Any]) -> None:
        is_shared = bool(objects_in_use(found))
        data = pickle_result(found[0])
        if is_shared:
            self._shared.append((found[0], data))
        self._pickled.append(len(self._items))
        self._items.append(data)
        self._size_bytes += len(data)
        self.is_complete &= bool(data)
