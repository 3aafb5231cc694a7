"""Notices if a part's reader changes the held items of the earlier parts in its run.

A task for one part serializes its items before its worker reads another part, so a reader can reuse
one buffer for all parts. In a run, the holder still has the items at that time. Copies would hide
what a reader adds to an item, and which items share an object. So the holder gets the same items as
in a task for one part, and the run fails if they change later. Each part then gets its own task.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import Any

from map_reduce.execution.operations.changed_items import HeldItemWatch
from map_reduce.execution.shuffle.values_in_use import has_mutable_values
from map_reduce.execution.sources.copies import RecordPickler
from map_reduce.util.job_local import is_in_script

PART_CPU_S_MAX = 0.05
"""CPU time after which a part's items are no longer kept, which limits their size."""

SNAPSHOT_BYTES_MAX = 8 << 20
"""Total size of the snapshots from which a run ends."""


class RunWatch(HeldItemWatch):
    """Watches each part of a run like a single part, and keeps a snapshot of its mutable items.

    Attributes:
        has_unwatched_items: whether the holder has items without a snapshot, so the run must end.
    """

    def __init__(self) -> None:
        super().__init__()
        self.has_unwatched_items = False
        self._pickler = RecordPickler()
        self._snapshots: list[tuple[list[Any], bytes]] = []
        self._snapshot_bytes = 0

    def start_part(self) -> None:
        super().start_part()
        self._items: list[Any] = []
        self._deadline_s = 0.0

    def __call__(self, items: Iterable[Any]) -> Iterator[Any]:
        for item in super().__call__(items):
            if not self.has_unwatched_items:
                self._keep(item)
            yield item

    def finish_part(self) -> None:
        """Take a snapshot of the items that the holder has received from the current part."""
        if not has_mutable_values(self._items):
            return
        # The run must end before an item can change if that is likely, because the records share an
        # object, or if it would not be retried, as in inline mode.
        must_end = bool(self.constants) or is_in_script()
        snapshot = None if must_end else self._pickler.dump(self._items)
        self._snapshot_bytes += len(snapshot or b"")
        if snapshot is None or self._snapshot_bytes > SNAPSHOT_BYTES_MAX:
            self.has_unwatched_items = True
        else:
            self._snapshots.append((self._items, snapshot))

    def has_changed_items(self) -> bool:
        """Return whether the items of any finished part differ from their snapshot."""
        return any(self._pickler.dump(items) != snapshot for items, snapshot in self._snapshots)

    def _keep(self, item: Any) -> None:
        now_s = time.process_time()
        # The first item starts the clock, because the reader and the steps can import modules.
        if not self._items:
            self._deadline_s = now_s + PART_CPU_S_MAX
        self._items.append(item)
        if now_s > self._deadline_s:
            self.has_unwatched_items = True
            self._items.clear()
