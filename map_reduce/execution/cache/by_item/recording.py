"""Copies the items of a function's generator while the later steps consume them."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from typing import Any

from map_reduce.execution.cache.by_item.identity import is_immutable
from map_reduce.execution.calls.outcomes import pickle_result
from map_reduce.util.generator_code import find_facts

RECORDED_BYTES_MAX = 32 << 20
RECORDED_ITEMS_MAX = 200_000
"""Limits for one call's results. A call with more is not stored."""

END = object()


class Recording:
    """The items that an iterator has produced, each as it was at its ``yield``.

    Attributes:
        is_complete: whether a list of these items can replace the iterator.
        changes_items: whether the iterator can change an item after its ``yield``.
    """

    def __init__(self, results: Iterator[Any], run: Callable[..., Any]) -> None:
        self.is_complete = True
        self.changes_items = False
        self._results = results
        self._run = run
        self._items: list[Any] = []
        self._pickled: list[int] = []
        self._size_bytes = 0
        self._previous: list[Any] = []

    def read(self) -> Any:
        """Return the next item, or ``END``."""
        # The later steps can have changed the previous item, which is not the iterator's doing.
        before = [*map(pickle_result, self._previous)]
        item = self._run(next, self._results, END)
        if before != [*map(pickle_result, self._previous)]:
            self.changes_items = True
        self._previous.clear()
        if item is not END:
            self._add(item)
        if self.changes_items or len(self._items) > RECORDED_ITEMS_MAX:
            self.is_complete = False
        return item

    def to_list(self) -> list[Any]:
        for index in self._pickled:
            self._items[index] = pickle.loads(self._items[index])
        return self._items

    def _add(self, item: Any) -> None:
        if is_immutable(item):
            self._items.append(item)
            self._size_bytes += len(item) if type(item) in (str, bytes) else 0
        else:
            if not self._pickled:
                self.changes_items |= find_facts(self._results).can_complete
            data = pickle_result(item)
            self._pickled.append(len(self._items))
            self._items.append(data)
            self._previous.append(item)
            self._size_bytes += len(data)
            self.is_complete &= bool(data)
        self.is_complete &= self._size_bytes <= RECORDED_BYTES_MAX
