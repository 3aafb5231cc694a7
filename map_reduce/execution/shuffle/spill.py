"""Encodes the pairs that a map task holds as segments, and spills them to disk if it has to.

A collector spills when memory is short (``memory.py``). Each spill is one run in a file
(``runs.py``). At the end, the task's output is read from the runs, partition by partition.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from map_reduce.execution.shuffle.memory import BatchSizer, SpillGauge
from map_reduce.execution.shuffle.pairs import Pairs
from map_reduce.execution.shuffle.partitions import (
    encode_groups,
    encode_sorted_pairs,
    encode_unsorted_pairs,
)
from map_reduce.execution.shuffle.ranges import RangePartitioner
from map_reduce.execution.shuffle.runs import RunFile
from map_reduce.execution.shuffle.tables import GroupTable, PackedPairs, SumTable

BufferedPairs = dict[Any, Any] | Pairs | PackedPairs | SumTable | GroupTable
"""What a map task holds in memory: groups; pairs, sorted if partitions are ranges; pairs as bytes;
or a table, if partitions depend on hashes."""


class Spiller:
    """Writes the pairs of a map task to disk, and returns all of them as segments at the end.

    ``ranges``: the ranges that decide a key's partition; None: its hash decides.
    """

    def __init__(
        self, gauge: SpillGauge, runs: RunFile, ranges: RangePartitioner | None = None
    ) -> None:
        self._ranges = ranges
        self.gauge = gauge
        self.runs = runs
        self.values = 0  # in all segments written so far

    def sizer(self, first: int, most: int) -> BatchSizer:
        return BatchSizer(self.gauge, first, most)

    def spill(self, groups: BufferedPairs, *, plain: bool = True, listed: bool = True) -> None:
        """Write the groups as a run, and empty them.

        Raises:
            UserCodeFailure: a key or a value does not pickle.
            OSError: the file cannot be written.
        """
        self.runs.add(self._encode(groups, plain, listed))
        groups.clear()
        self.gauge.note_spilled()

    def forget(self) -> None:
        """Delete everything on disk: the map starts again."""
        self.runs.close()
        self.values = 0

    def segments(
        self, groups: BufferedPairs, *, plain: bool = True, listed: bool = True
    ) -> Iterator[tuple[int, bytes]]:
        """Yield everything on disk and these groups, which are emptied, as segments by partition,
        each after its partition. Raises as :meth:`spill`."""
        runs = self.runs
        if runs.runs:
            self.spill(groups, plain=plain, listed=listed)
            for partition in range(runs.partitions):
                for data in runs.segments(partition):
                    yield partition, data
        else:
            yield from self._encode(groups, plain, listed)
            groups.clear()

    def _encode(
        self, groups: BufferedPairs, plain: bool, listed: bool
    ) -> Iterator[tuple[int, bytes]]:
        ranges = self._ranges
        if isinstance(groups, Pairs):
            if ranges is None:
                segments = encode_unsorted_pairs(groups, self.runs.partitions)
            else:
                segments = encode_sorted_pairs(groups, ranges)
        elif isinstance(groups, PackedPairs):
            segments = groups.encode(self.runs.partitions, ranges)
        elif isinstance(groups, GroupTable | SumTable):
            segments = groups.encode(self.runs.partitions)
        else:
            partitions = self.runs.partitions
            segments = encode_groups(groups, partitions, plain=plain, listed=listed, ranges=ranges)
        for partition, data, values in segments:
            self.values += values
            yield partition, data
