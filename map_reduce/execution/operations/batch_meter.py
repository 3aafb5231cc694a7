"""Finds the end of a batch that is limited by bytes as well as by its number of items.

Every item is measured, because a sample would miss rare large items. To make that cheap, small
items are measured in chunks. Only a chunk that reaches the limit is measured item by item.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import islice
from operator import length_hint
from typing import Any
from uuid import UUID

from map_reduce.execution.operations.fusion import ItemChain, ItemFunction, prepend_batch_step
from map_reduce.plan.labels import StepLabel
from map_reduce.util.native import kinds_of
from map_reduce.util.size_meter import DEFINITIONS, count_own_bytes

CHUNK_ITEMS_MAX = 32
"""Maximum number of items that are collected before they are measured."""

OBJECT_BYTES = 32
"""The size that each object counts for, in addition to its contents."""

_PLAIN_TYPES = frozenset(
    (str, bytes, bytearray, list, tuple, dict, type(None), bool, int, float)
) | {Decimal, date, datetime, time, timedelta}
"""The types whose contents are measured by their length, which is 0 for a number or a date."""

_IGNORED_TYPES = (*DEFINITIONS, Enum, UUID, int, float, date, timedelta)
"""Base classes of objects that are small, or that belong to the program instead of to an item."""


def prepend_metered_batch_step(
    function: ItemFunction, size: int, label: StepLabel, rest: ItemChain, *, bytes_max: int
) -> ItemChain:
    """Prepend a step that passes batches of ``size`` items or about ``bytes_max`` bytes."""
    held: list[Any] = []
    meter = BatchMeter(size, bytes_max)

    def fill(items: Iterable[Any]) -> Iterator[list[Any]]:
        remaining = iter(items)
        is_exhausted = False
        while not is_exhausted:
            held.extend(islice(remaining, meter.check_at - len(held)))
            is_exhausted = len(held) < meter.check_at
            while end := meter.find_end(held):
                batch = held[:end]
                del held[:end]
                yield batch

    return prepend_batch_step(function, size, fill, lambda: held, label, rest, bytes_max)


class BatchMeter:
    """Measures a list of items as it grows, and finds the complete batches at its start.

    Args:
        size: the maximum number of items per batch.
        bytes_max: if not 0, a batch also ends with the item that brings it to this many bytes.

    Attributes:
        check_at: the length of the list at which to call :meth:`find_end` next.
    """

    def __init__(self, size: int, bytes_max: int) -> None:
        self._size = size
        self._bytes_max = bytes_max
        self._chunk_length = 1 if bytes_max else size
        self.reset()

    def reset(self) -> None:
        """Start a new batch. Call this after clearing the list."""
        self._length = 0
        self._bytes = 0
        self.check_at = min(self._chunk_length, self._size)

    def find_end(self, items: list[Any]) -> int:
        """Return the length of the first batch, or 0 if that batch is incomplete.

        The caller must remove a complete batch from the list, and then call this method again.
        """
        is_full = bool(self._bytes_max) and self._measure_new_items(items)
        if is_full or len(items) == self._size:
            end = self._length if is_full else self._size
            self.reset()
            return end
        self.check_at = min(self._length + self._chunk_length, self._size)
        return 0

    def _measure_new_items(self, items: list[Any]) -> bool:
        """Add the new items to the batch until it reaches the limit, and return whether it has."""
        bytes_max = self._bytes_max
        chunk = items[self._length :]
        added = count_bytes(chunk, bytes_max)
        # Large items get short chunks, so that few of them are collected beyond the limit.
        if added > bytes_max // 8:
            self._chunk_length = 1
        elif self._chunk_length < CHUNK_ITEMS_MAX and chunk:
            self._chunk_length *= 2
        if self._bytes + added < bytes_max:
            self._bytes += added
            self._length = len(items)
            return False
        for item in chunk:
            self._bytes += count_bytes([item], bytes_max)
            self._length += 1
            if self._bytes >= bytes_max:
                return True
        return False


def count_bytes(items: list[Any], bytes_max: int) -> int:
    """Estimate the total size of the items and their contents, without calling user code.

    A shared object counts each time, as it does when it is written. Counting stops after
    ``bytes_max``, so it also terminates for an item that contains itself.
    """
    total = 0
    level = items
    while level:
        total += OBJECT_BYTES * len(level)
        other_types = kinds_of(level) - _PLAIN_TYPES
        contents = []
        if other_types:
            measured = {kind for kind in other_types if not issubclass(kind, _IGNORED_TYPES)}
            others = [part for part in level if type(part) in measured] if measured else []
            level = [part for part in level if type(part) not in other_types]
            total += sum(map(count_own_bytes, others))
            contents = _list_contents(others)
        total += sum(map(length_hint, level))
        if total >= bytes_max:
            break
        level = gc.get_referents(*level)
        level += contents
    return total


def _list_contents(objects: list[Any]) -> list[Any]:
    """Return the objects that these objects refer to."""
    contents = gc.get_referents(*objects)
    # The garbage collector does not see the elements of a NumPy array.
    array_type = getattr(sys.modules.get("numpy"), "ndarray", None)
    for part in objects:
        if type(part) is array_type and part.dtype.hasobject:
            contents.append(part.tolist())
    return contents
