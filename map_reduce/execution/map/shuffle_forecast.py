"""Predicts whether a shuffle stays so small that a single task reduces it.

The sizes of the map outputs decide the reduce tasks, and so the parts of a stored or saved result.
Sharing a map task changes these sizes. A small shuffle has one part in any case, so its map tasks
can be shared (docs/decisions/0064-work-stealing.md).
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from map_reduce.execution.map.collectors.contract import Collector, CollectorContext
from map_reduce.execution.map.collectors.deferred import UNCOMBINED_BYTES_MAX
from map_reduce.execution.tracking.work_stealing import RecordWindow

if TYPE_CHECKING:
    from map_reduce.execution.map.column_groups import ColumnGrouper

SMALL_SHUFFLE_BYTES_MAX = 768 << 10
"""Maximum predicted size. It is below the size at which the master adds a second reduce task."""

KEY_BYTES = 8
"""Approximate size of a key's count of values, or of its total."""

COMBINED_VALUES = 4
"""Approximate size of a combined value, as a multiple of an ordinary value's size."""

AGGREGATE_BYTES = 16
"""Approximate size of one aggregate in a partial result."""

SAMPLES = 32
"""Number of keys or values that are measured."""

OBJECTS_MAX = 1000
"""Number of objects in a key or value above which it counts as too large."""


class ShuffleForecast:
    """Extrapolates a task's first pairs to the whole stage, as if no task were divided.

    The watcher thread calls :meth:`is_small`. Only the mapping thread can inspect the collector, so
    it calls :meth:`update` between batches.

    Args:
        splits: the number of the stage's splits, which are assumed to resemble this task's.
    """

    def __init__(self, window: RecordWindow, context: CollectorContext, splits: int) -> None:
        reducer = getattr(context.combine, "__self__", None)
        self._combines = getattr(reducer, "has_small_parts", False)
        self._part_bytes = AGGREGATE_BYTES * len(getattr(reducer, "figures", ()))
        self._spiller = context.spiller
        self._window = window
        self._bytes_max = SMALL_SHUFFLE_BYTES_MAX / max(1, splits)
        self._is_wanted = self._is_small = self._is_large = False
        # The numbers of records and keys at the last update.
        self._records = self._keys = 0

    def is_small(self, spent_s: float) -> bool:
        """Return the latest prediction, and request a new one. Quick tasks never call this."""
        self._is_wanted = True
        return self._is_small

    def update(self, collector: Collector, grouper: ColumnGrouper | None = None) -> None:
        """Make a new prediction, if one was requested.

        The rows in ``grouper`` count as well. Flushing them instead would make the size of the
        task's output depend on the time of the request.
        """
        if not self._is_wanted or self._is_large:
            return
        records, total = self._window.count_records()
        # The records of an incomplete batch have emitted no pairs yet.
        records -= records % self._window.batch_records
        if records <= self._records:
            return
        keys, values = collector.peek()
        value_count = len(values)
        if grouper is not None:
            grouped_keys, sample = grouper.peek()
            keys = [*dict.fromkeys([*keys, *grouped_keys])] if grouped_keys else keys
            values = [*values, *sample]
            value_count += len(grouper)
        key_bytes = KEY_BYTES + estimate_mean_bytes(keys)
        value_bytes = estimate_mean_bytes(values)

        # New keys usually become rarer, so their recent rate is an upper bound. It is never zero.
        new_keys = max(0, len(keys) - self._keys) + 1
        all_keys = len(keys) + new_keys * (total - records) / (records - self._records)
        all_value_bytes = value_bytes * value_count * total / records
        if self._combines and all_value_bytes > 2 * UNCOMBINED_BYTES_MAX * len(keys):
            all_value_bytes = all_keys * value_bytes * COMBINED_VALUES
        if grouper is not None:
            # A partial result can be larger than the few rows that it replaces.
            parts = grouper.estimate_parts(all_keys, value_count * total / records)
            all_value_bytes = max(all_value_bytes, parts * self._part_bytes)
        all_bytes = all_keys * key_bytes + all_value_bytes

        kept_bytes = len(keys) * key_bytes + (0 if self._combines else value_count * value_bytes)
        self._is_large = kept_bytes > self._bytes_max or bool(self._spiller.runs.runs)
        self._is_small = all_bytes <= self._bytes_max and not self._is_large
        self._is_wanted = False
        self._records = records
        self._keys = len(keys)


def estimate_mean_bytes(objects: Sequence[Any]) -> float:
    """Estimate the mean size of the objects' pickles from a sample."""
    sample = objects[:: 1 + len(objects) // SAMPLES]
    return sum(map(_estimate_bytes, sample)) / max(1, len(sample))


def _estimate_bytes(value: Any) -> int:
    """Estimate the size of a value's pickle. Pickling it could call the user's methods."""
    size_bytes = 0
    objects = [value]
    for one in objects:
        kind = type(one)
        if len(objects) > OBJECTS_MAX:
            return SMALL_SHUFFLE_BYTES_MAX
        if kind is str or kind is bytes:
            size_bytes += 3 + len(one)
        elif kind is int or kind is bool:
            size_bytes += 2 + one.bit_length() // 8
        elif kind is float:
            size_bytes += 9
        elif gc.is_tracked(one) or kind is tuple or kind is dict:
            size_bytes += 2
            objects += (part for part in gc.get_referents(one) if not isinstance(part, type))
        else:
            size_bytes += sys.getsizeof(one, 0)
    return size_bytes
