"""Decides how many items an open run gets at a time."""

from __future__ import annotations

from map_reduce.client.inputs.items.chunking import CHUNK_BYTES_TARGET
from map_reduce.client.items.open_run import ItemResults

GROWTH = 4
"""A batch has at most so many times the items of the largest one that has ended."""

WEIGHT = 0.5
"""The weight of the latest batch in the expected time and size of an item."""


class BatchPacer:
    """Lets slow or large items go singly, and quick ones in batches. Until a result has shown
    their speed, items count as slow."""

    def __init__(self) -> None:
        self._items_max = 1
        self._work_s = 0.0
        self._read_s = 0.0
        self._item_bytes = 0.0
        self._result_bytes = 0.0

    def size(self, batch_s: float) -> int:
        """Return how many items make a batch that takes about so long."""
        in_time = batch_s / max(self._work_s, self._read_s, 1e-9)
        fitting = CHUNK_BYTES_TARGET / max(self._item_bytes, self._result_bytes, 1.0)
        return max(1, int(min(self._items_max, in_time, fitting)))

    def note_sent(self, items: int, size_bytes: int, read_s: float = 0.0) -> None:
        """Note a batch, and how long it took to get its items."""
        self._read_s = _blend(self._read_s, read_s / items)
        self._item_bytes = _blend(self._item_bytes, size_bytes / items)

    def note_results(self, results: ItemResults) -> None:
        items = results.end - results.first
        self._items_max = max(self._items_max, GROWTH * items)
        self._work_s = _blend(self._work_s, results.wall_s / items)
        self._result_bytes = _blend(self._result_bytes, results.size_bytes / items)


def _blend(expected: float, latest: float) -> float:
    return expected + WEIGHT * (latest - expected) if expected else latest
