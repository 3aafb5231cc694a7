"""Copies the items of a function's generator while the later steps consume them."""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from map_reduce.execution.cache.by_item.copies import is_yielded_like_its_copy
from map_reduce.execution.cache.by_item.identity import is_immutable
from map_reduce.execution.calls.outcomes import pickle_result
from map_reduce.execution.files.file_log import paused
from map_reduce.execution.files.named_paths import list_paths
from map_reduce.execution.shuffle.values_in_use import objects_in_use
from map_reduce.fingerprints.file_states import find_changed, read_state
from map_reduce.messages.call_cache import FileRole, FileState

RECORDED_BYTES_MAX = 32 << 20
RECORDED_ITEMS_MAX = 200_000
"""Limits for one call's results. A call with more is not stored."""


class Recording:
    """The items that an iterator has produced, each as it was at its ``yield``.

    Attributes:
        is_complete: whether all items so far have been copied.
        is_like_its_copy: whether no step could tell these items from their copies.
    """

    def __init__(self, results: Iterator[Any], run: Callable[..., Any]) -> None:
        self.is_complete = True
        self.is_like_its_copy = True
        self._results = results
        self._run = run
        self._items: list[Any] = []
        self._pickled: list[int] = []
        self._size_bytes = 0
        # The items that the iterator could still reach after their yield, with their pickles.
        self._shared: list[tuple[Any, bytes]] = []
        self._files: set[FileState] = set()

    def read(self) -> list[Any]:
        """Return a list with the next item, or an empty list at the end."""
        found = self._run(list, islice(self._results, 1))
        if not found:
            return []
        with paused():
            self._files.update(read_state(path, FileRole.OTHER) for path in list_paths(found))
        if is_immutable(found[0]):
            self._items += found
            self._size_bytes += sys.getsizeof(found[0])
        else:
            self._add_mutable(found)
        if self._size_bytes > RECORDED_BYTES_MAX or len(self._items) > RECORDED_ITEMS_MAX:
            self.is_complete = False
        return [found.pop()]

    def has_changed_items(self) -> bool:
        """Return whether an item, or a file that it names, has changed since its ``yield``."""
        with paused():
            has_changed_file = find_changed(self._files) is not None
        return has_changed_file or any(pickle_result(item) != data for item, data in self._shared)

    def to_list(self) -> list[Any]:
        for index in self._pickled:
            self._items[index] = pickle.loads(self._items[index])
        return self._items

    def _add_mutable(self, found: list[Any]) -> None:
        self.is_like_its_copy &= is_yielded_like_its_copy(found, self._results)
        is_shared = bool(objects_in_use(found))
        data = pickle_result(found[0])
        if is_shared:
            self._shared.append((found[0], data))
        self._pickled.append(len(self._items))
        self._items.append(data)
        self._size_bytes += len(data)
        self.is_complete &= bool(data)
