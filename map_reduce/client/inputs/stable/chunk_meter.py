"""Measures the chunks of an iterator, regardless of which of its items had to be copied.

The sizes determine the chunk boundaries, so cache keys depend on the following rule. If an input
repeats or mutates one of its first items, every item counts with its full size. Otherwise, each
object counts only once per chunk.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from map_reduce.client.inputs.items.snapshots import (
    FIRST_ITEMS,
    REPEATED_BYTES_MAX,
    ItemSnapshot,
    ZippedItems,
    restore,
)
from map_reduce.pickling.markers import ATOMS
from map_reduce.shipping.items import pickle_items


class ChunkMeter:
    """Measures the batches of one input, or of zipped inputs. It must see all batches in order."""

    def __init__(self) -> None:
        self._first: list[Any] = []
        # One flag per zipped input. If it is set, each item is measured as a separate copy, even if
        # the same object occurs repeatedly.
        self._counts_in_full: list[bool] = []

    def measure(self, batch: Sequence[Any], sent_bytes: int) -> int:
        """Return the size in bytes to use for a batch when choosing chunk boundaries.

        ``sent_bytes`` is the batch's actual pickled size.
        """
        if type(batch) is not list:
            return sent_bytes
        if len(self._first) < FIRST_ITEMS:
            self._first += batch[: FIRST_ITEMS - len(self._first)]
            self._counts_in_full = [*map(_is_reused, _unzip(self._first))]
        inputs = _unzip(batch)
        if not (any(self._counts_in_full) or any(map(_has_repeats, inputs))):
            return sent_bytes
        counted = [
            [*map(_copy, restore(items))] if in_full else [*map(_get_original, items)]
            for items, in_full in zip(inputs, self._counts_in_full, strict=True)
        ]
        rows = counted[0] if len(counted) == 1 else [*zip(*counted, strict=True)]
        return len(pickle_items(rows, 0, keyed=False))


def _unzip(batch: list[Any]) -> list[list[Any]]:
    return [*map(list, zip(*batch, strict=True))] if type(batch[0]) is ZippedItems else [batch]


def _is_reused(items: list[Any]) -> bool:
    snapshots = [item for item in items if type(item) is ItemSnapshot]
    parts = {part for item in snapshots for part in item.parts.values()}
    return _has_repeats(items) or any(one.has_changed() for one in [*snapshots, *parts])


def _has_repeats(items: list[Any]) -> bool:
    ids = [
        id(item.value)
        for item in items
        if type(item) is ItemSnapshot
        if sum(len(one.data) for one in {item, *item.parts.values()}) <= REPEATED_BYTES_MAX
    ]
    return len({*ids}) < len(ids)


def _copy(item: Any) -> Any:
    if type(item) in ATOMS:
        return item
    snapshot = ItemSnapshot(item, lambda _: None)
    return snapshot.load(lambda _: {})[0] if snapshot.data else item


def _get_original(item: Any) -> Any:
    return item.value if type(item) is ItemSnapshot else item
