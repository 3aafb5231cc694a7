"""Spills the groups of a partition to disk if they do not fit in memory.

Grouping starts in memory. If memory runs low, two strategies apply. Both preserve the order of each
key's values:

- **Keys with a large fraction of all values** have their current and future values stored in a file
  (``shuffle/disk_list.py``), from which reduce reads them. Such keys are selected only before the
  first run is written, while all values so far are still in memory.
- **All other keys** are written to disk as a run, divided into ``PARTS`` parts by a different hash,
  and grouping continues with the next values. After all input is read, each part is grouped in the
  same way, and can overflow again. Once all hash functions are used up, every key's values are
  stored in the file.

    partition ──▶ groups ──┬─ fit ──────────────────────────────────────────▶ reduce
                           ├─ few keys, many values ──▶ values on disk ─────▶ reduce
                           └─ many keys ──▶ 32 parts on disk ──▶ each again ─┘

In a job that sorts, runs are sorted by key and merged (``external_sort.py``), which takes one pass
for any input order. This requires keys whose ordering is consistent with equality. For other keys,
the parts are key ranges, which are chosen from a sample of the keys so far and reduced in order. A
key whose values are in the file is reduced with the part that covers its range. If the keys come in
sorted order, nearly all fall into the last part. But sampling continues, so that part is divided
evenly when it is grouped.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import Any

from map_reduce.execution.reduce.external_sort import SortedRuns, flatten_groups
from map_reduce.execution.shuffle.disk_list import DiskValuesBuilder
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.keys import PRIMES
from map_reduce.execution.shuffle.memory import SpillGauge
from map_reduce.execution.shuffle.pairs import Pairs, are_totally_ordered
from map_reduce.execution.shuffle.partitions import encode_groups, encode_sorted_pairs
from map_reduce.execution.shuffle.ranges import RangePartitioner, sorted_keys
from map_reduce.execution.shuffle.runs import RunFile
from map_reduce.execution.shuffle.value_file import ValueFile

PARTS = 32
"""The number of parts into which a partition is divided if it does not fit."""

LARGE_GROUP_DIVISOR = 8
"""A group counts as large if it has more than ``1 / LARGE_GROUP_DIVISOR`` of all values.

The values of large groups are moved to a file.
"""

RANGE_LEVELS_MAX = 64
"""Maximum recursion depth for dividing a key range."""

SAMPLE_KEYS_PER_RUN, SAMPLE_KEYS_MAX = 1 << 6, 1 << 12
"""Number of keys to sample from each run, and the maximum size of the whole sample.

A sample that exceeds the maximum is halved.
"""

FEW_KEYS = 16
"""Maximum number of keys for which a spill moves every key's values to a file."""


class PartitionOverflow:
    """The spilled data of one partition, or of one part of a partition.

    Args:
        folder: the folder for the spill files.
        level: the number of times that the keys have been partitioned, starting at 1.
        sorts: whether the parts are ordered key ranges.
        merges: whether to use an external merge sort, if the keys allow it.
        sample: a sample of the expected keys, if one is available.

    Attributes:
        ranges: the parts' key ranges in a job that sorts, once a run has been written.
        merging: the sorted runs, or None if the data is divided into parts.
        values: the file for the values of very large groups.
    """

    def __init__(
        self,
        gauge: SpillGauge,
        folder: Path,
        level: int,
        sorts: bool = False,
        merges: bool = False,
        sample: Iterable[Any] = (),
    ) -> None:
        self._sample = list(sample)
        self._keys_per_run = SAMPLE_KEYS_PER_RUN
        self.level = level
        self.merging = SortedRuns(folder / f"sorted-{level}") if merges else None
        self.ranges: RangePartitioner | None = None
        self._sorts = sorts
        self.runs = RunFile(folder / f"grouped-{level}", PARTS)
        self.values = ValueFile(folder, gauge.bound_bytes)
        self._gauge = gauge
        self._merged_bytes = 0

    @property
    def has_runs(self) -> bool:
        return bool(self.runs.runs or self.merging)

    @property
    def bytes(self) -> int:
        """The number of bytes that have been spilled to disk."""
        merging = self._merged_bytes if self.merging is None else self.merging.bytes
        return self.runs.bytes + self.values.bytes + merging

    def free_memory(self, groups: Groups) -> None:
        """Free memory by moving data from ``groups`` to disk.

        Raises:
            UserCodeFailure: a key or value can no longer be pickled.
            OSError: a file cannot be written.
        """
        is_last_level = self.level == (RANGE_LEVELS_MAX if self._sorts else len(PRIMES))
        if is_last_level or not self.has_runs:
            self._move_values_to_disk(groups, all_keys=is_last_level or len(groups) <= FEW_KEYS)
            if is_last_level:
                self._gauge.record_spill()
                return
            if self._gauge.has_headroom():
                return
        self.run(groups)

    def run(self, groups: Groups) -> None:
        """Write all groups to disk as a run, except those whose values are already in a file."""
        ordered = self._sort_for_merging(groups)
        stored = _entries_on_disk(groups)
        irregular = _entries_on_disk(groups.irregular)
        for key in stored:
            del groups[key]
        self._add_to_sample(groups)
        if groups and ordered and self.merging is not None:
            keys = [key for key in ordered if key not in stored] if stored else ordered
            self.merging.add(flatten_groups(groups, keys), sum(map(len, groups.values())))
        elif groups:
            self._write_parts(groups)
        groups.clear()
        groups.update(stored)
        groups.irregular.update(irregular)
        if self.merging is not None:
            self.merging.settle()
        self._gauge.record_spill()

    def _add_to_sample(self, keys: Collection[Any]) -> None:
        if not self._sorts:
            return
        self._sample += islice(keys, 0, None, max(1, len(keys) // self._keys_per_run))
        if len(self._sample) > SAMPLE_KEYS_MAX:
            del self._sample[::2]
            self._keys_per_run = max(1, self._keys_per_run // 2)

    def _choose_ranges(self) -> RangePartitioner:
        """Return the parts' key ranges, which the first call chooses from the sample."""
        if self.ranges is None:
            self.ranges = RangePartitioner.from_sorted_keys(sorted_keys(self._sample), PARTS)
        return self.ranges

    def get_part_samples(self) -> list[list[Any]]:
        """Return each part's sampled keys. Raises UserCodeFailure for incomparable keys."""
        if self.ranges is None:
            return [[] for _ in range(PARTS)]
        return self.ranges.partition_keys(self._sample)

    def _sort_for_merging(self, groups: Groups) -> list[Any]:
        """Return the sorted keys if they can form a run. Otherwise stop merging and return []."""
        if self.merging is None or not groups:
            return []
        keys = list(groups)
        if not groups.irregular and are_totally_ordered(keys):
            with suppress(TypeError):
                keys.sort()
                if self.merging.take(keys):
                    return keys
        self._abandon_merge_sort()
        return []

    def _abandon_merge_sort(self) -> None:
        """Abandon the merge sort, and redistribute the existing sorted runs into parts."""
        merging = self.merging
        self.merging = None
        if not merging:
            return
        groups = Groups()
        with closing(merging):
            for held_bytes, segment in merging.segments():
                groups.take(*segment.lists)
                if self._gauge.should_spill_after(held_bytes):
                    self._write_parts(groups)
                    groups.clear()
                    self._gauge.record_spill()
        self._write_parts(groups)
        self._merged_bytes = merging.bytes

    def _write_parts(self, groups: Groups) -> None:
        """Write the groups to disk as one run that is divided into parts."""
        if not groups:
            return
        ranges = self._choose_ranges() if self._sorts else None
        plain = not groups.irregular
        level = 0 if self._sorts else self.level
        segments = encode_groups(groups, PARTS, plain=plain, level=level, ranges=ranges)
        self.runs.add((part, data) for part, data, _ in segments)

    def spill_sorted(self, pairs: Pairs) -> None:
        """Write sorted pairs to disk. Their keys can also occur in earlier runs.

        Raises:
            UserCodeFailure: see :meth:`free_memory`. Also raised if two keys cannot be compared.
            OSError: a file cannot be written.
        """
        self._add_to_sample(pairs.keys)
        if pairs.keys and self.merging is not None and not self.merging.take(pairs.keys):
            self._abandon_merge_sort()
        if pairs.keys and self.merging is not None:
            self.merging.add(iter([(pairs.keys, pairs.values)]), len(pairs))
        elif pairs.keys:
            segments = encode_sorted_pairs(pairs, self._choose_ranges())
            self.runs.add((part, data) for part, data, _ in segments)
        pairs.clear()
        if self.merging is not None:
            self.merging.settle()
        self._gauge.record_spill()

    def _move_values_to_disk(self, groups: Groups, *, all_keys: bool) -> None:
        bound = 0 if all_keys else sum(map(len, groups.values())) // LARGE_GROUP_DIVISOR
        moved: dict[int, DiskValuesBuilder] = {}  # id of the original list -> its replacement
        # A DiskValuesBuilder accepts new values like a list, so it can replace one in the groups.
        entries: dict[Any, Any] = groups
        for key, values in entries.items():
            if len(values) > bound and type(values) is list:
                moved[id(values)] = stored = DiskValuesBuilder(self.values)
                stored.extend(values)
                entries[key] = stored
        if moved and groups.irregular:
            by_form: dict[Any, Any] = groups.irregular
            for form, values in by_form.items():
                by_form[form] = moved.get(id(values), values)

    def close(self) -> None:
        """Delete the run files. The values file is deleted once it is no longer in use."""
        self.runs.close()
        if self.merging is not None:
            self.merging.close()


def open_disk_lists(groups: Groups) -> None:
    """Replace each builder of on-disk values with the list-like view that reduce receives."""
    entries: dict[Any, Any] = groups
    for key, values in entries.items():
        if type(values) is DiskValuesBuilder:
            entries[key] = values.view()


def _entries_on_disk(entries: dict[Any, Any]) -> dict[Any, Any]:
    return {key: values for key, values in entries.items() if type(values) is DiskValuesBuilder}
