"""Keeps a part's reader from changing the held items of the earlier parts in its run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from map_reduce.execution.operations.changed_items import HeldItemWatch
from map_reduce.execution.shuffle.values_in_use import has_mutable_values

ITEMS_MAX = 128
"""Number of a part's items above which copying them costs as much as a task for the part."""


class RunWatch(HeldItemWatch):
    """Watches each part of a run like a single part, and gives the holder copies of mutable items.

    A task for one part serializes its items before its worker reads another part, so a reader can
    reuse one buffer for all parts. In a run, the holder still has the items at that time.

    Attributes:
        has_exposed_item: whether the holder has a mutable original, so that the run must end.
    """

    def __init__(self) -> None:
        super().__init__()
        self.has_exposed_item = False

    def start_part(self) -> None:
        super().start_part()
        self._items = 0
        self._has_mutable_items = False

    def __call__(self, items: Iterable[Any]) -> Iterator[Any]:
        for item in items:
            self._items += 1
            if self._items <= ITEMS_MAX:
                yield self._isolate(item)
                continue
            self.has_exposed_item |= self._has_mutable_items
            yield self.protect(item, self.get_record())

    def _isolate(self, item: Any) -> Any:
        record = self.get_record()
        held = self.protect(item, record)
        if held is item:
            if not has_mutable_values([item]):
                return item
            held = self.copy(item, record)
        self._has_mutable_items = True
        self.has_exposed_item |= held is item
        return held
