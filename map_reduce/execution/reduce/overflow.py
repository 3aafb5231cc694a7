"""Moves the groups of a partition to disk if they do not fit in memory.

Grouping starts in memory. If memory runs short, there are two ways, which both keep each key's
values in order:

- **Keys with a large share of all values** get a file for their values (``shuffle/disk_list.py``),
  present and future, from which reduce reads them. This happens only the first time, while all
  values so far are in memory.
- **All other keys** go to disk as a run, divided into ``PARTS`` parts by another hash, and
  grouping continues with the next values. When everything is read, each part is grouped in the
  same way, and can overflow again. When no more hashes are left to divide keys by, each key's
  values go to the file.

    partition ──▶ groups ──┬─ fit ──────────────────────────────────────────▶ reduce
                           ├─ few keys, many values ──▶ values on disk ─────▶ reduce
                           └─ many keys ──▶ 32 parts on disk ──▶ each again ─┘

In a job that sorts, runs are sorted by key and merged (``external_sort.py``), in one pass for any
order of keys. That requires keys whose order agrees with their equality. Otherwise the parts are
ranges of keys, chosen from a sample of the keys so far, and are reduced in order. Keys whose values
are in the file are reduced with the part in whose range they are. If keys come in order, nearly all
are in the last part. But the sample goes on, so that part is divided evenly when it is grouped.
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

LARGE_SHARE = 8
"""A key has a large share if it has more than one in this many of all values."""

RANGE_LEVELS_MAX = 64
"""How often a range of keys can be divided."""

SAMPLE_KEYS_PER_RUN, SAMPLE_KEYS_MAX = 1 << 6, 1 << 12
"""How many keys of each run are added to the sample, and at which size it is halved."""

FEW_KEYS = 16
"""If there are no more keys than this, each has a large share."""


class PartitionOverflow:
    """The data on disk of one partition, or of a part of one.

    Args:
        folder: the folder for its files.
        level: how often its keys were divided by their hashes, from 1.
        sorts: whether the parts are ranges of keys, in order.
        merges: whether to sort and merge runs, if the keys allow it.
        sample: some of the keys that will come, if they are known.

    Attributes:
        ranges: the parts' ranges in a job that sorts, once a run was written.
        merging: the sorted runs, or None if parts are used.
        values: the file for the values of keys that have too many.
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
        """How many bytes are on disk."""
        merging = self._merged_bytes if self.merging is None else self.merging.bytes
        return self.runs.bytes + self.values.bytes + merging

    def make_room(self, groups: Groups) -> None:
        """Make room by moving data of ``groups`` to disk.

        Raises:
            UserCodeFailure: a key or value does not pickle, though it did before.
            OSError: a file cannot be written.
        """
        last = self.level == (RANGE_LEVELS_MAX if self._sorts else len(PRIMES))
        if last or not self.has_runs:
            self._move_values_to_disk(groups, all_keys=last or len(groups) <= FEW_KEYS)
            if last:
                self._gauge.note_spilled()
                return
            if self._gauge.has_room_again():
                return
        self.run(groups)

    def run(self, groups: Groups) -> None:
        """Write everything in memory to disk, except for keys whose values are there already."""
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
        self._gauge.note_spilled()

    def _add_to_sample(self, keys: Collection[Any]) -> None:
        if not self._sorts:
            return
        self._sample += islice(keys, 0, None, max(1, len(keys) // self._keys_per_run))
        if len(self._sample) > SAMPLE_KEYS_MAX:
            del self._sample[::2]
            self._keys_per_run = max(1, self._keys_per_run // 2)

    def _choose_ranges(self) -> RangePartitioner:
        """Return the ranges of the parts. They are chosen once, from the sample so far."""
        if self.ranges is None:
            self.ranges = RangePartitioner.cut(sorted_keys(self._sample), PARTS)
        return self.ranges

    def samples_of_parts(self) -> list[list[Any]]:
        """Return some keys of each part. Raises UserCodeFailure if two keys have no order."""
        if self.ranges is None:
            return [[] for _ in range(PARTS)]
        return self.ranges.partition_keys(self._sample)

    def _sort_for_merging(self, groups: Groups) -> list[Any]:
        """The sorted keys if they can be a run. Otherwise merging ends, and the list is empty."""
        if self.merging is None or not groups:
            return []
        keys = list(groups)
        if not groups.irregular and are_totally_ordered(keys):
            with suppress(TypeError):
                keys.sort()
                if self.merging.take(keys):
                    return keys
        self._leave_merging()
        return []

    def _leave_merging(self) -> None:
        """Continue with parts instead of merging."""
        merging = self.merging
        self.merging = None
        if not merging:
            return
        groups = Groups()
        with closing(merging):
            for held_bytes, segment in merging.segments():
                groups.take(*segment.lists)
                if self._gauge.is_over_after(held_bytes):
                    self._write_parts(groups)
                    groups.clear()
                    self._gauge.note_spilled()
        self._write_parts(groups)
        self._merged_bytes = merging.bytes

    def _write_parts(self, groups: Groups) -> None:
        """Write a run, divided into parts."""
        if not groups:
            return
        ranges = self._choose_ranges() if self._sorts else None
        plain = not groups.irregular
        level = 0 if self._sorts else self.level
        segments = encode_groups(groups, PARTS, plain=plain, level=level, ranges=ranges)
        self.runs.add((part, data) for part, data, _ in segments)

    def spill_sorted(self, pairs: Pairs) -> None:
        """Write sorted pairs to disk. Earlier runs can have the same keys.

        Raises:
            UserCodeFailure: as for :meth:`make_room`, or two keys have no order.
            OSError: a file cannot be written.
        """
        self._add_to_sample(pairs.keys)
        if pairs.keys and self.merging is not None and not self.merging.take(pairs.keys):
            self._leave_merging()
        if pairs.keys and self.merging is not None:
            self.merging.add(iter([(pairs.keys, pairs.values)]), len(pairs))
        elif pairs.keys:
            segments = encode_sorted_pairs(pairs, self._choose_ranges())
            self.runs.add((part, data) for part, data, _ in segments)
        pairs.clear()
        if self.merging is not None:
            self.merging.settle()
        self._gauge.note_spilled()

    def _move_values_to_disk(self, groups: Groups, *, all_keys: bool) -> None:
        bound = 0 if all_keys else sum(map(len, groups.values())) // LARGE_SHARE
        moved: dict[
            int, DiskValuesBuilder
        ] = {}  # by the identity of the lists that the values leave
        entries: dict[Any, Any] = groups  # a DiskValuesBuilder accepts new values like a list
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
        """Delete its files. That of values is deleted when none of them is used any more."""
        self.runs.close()
        if self.merging is not None:
            self.merging.close()


def open_disk_lists(groups: Groups) -> None:
    """Replace values on disk by the lists through which reduce reads them."""
    entries: dict[Any, Any] = groups
    for key, values in entries.items():
        if type(values) is DiskValuesBuilder:
            entries[key] = values.view()


def _entries_on_disk(entries: dict[Any, Any]) -> dict[Any, Any]:
    return {key: values for key, values in entries.items() if type(values) is DiskValuesBuilder}
