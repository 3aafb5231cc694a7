"""Encodes a map task's buffered pairs as segments, and spills them to disk if necessary.

A collector spills when memory runs low (``memory.py``). Each spill appends one run to a file
(``runs.py``). When the task finishes, its output is read from the runs, partition by partition.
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
"""The in-memory buffer of a map task.

It is a dict of groups, lists of pairs (sorted if partitioning by range), serialized pairs, or a
table of the C extension (only if partitioning by hash).
"""


class Spiller:
    """Spills a map task's pairs to disk, and finally yields all of them as segments.

    Args:
        ranges: the range partitioner, or None to partition by hash.
    """

    def __init__(
        self, gauge: SpillGauge, runs: RunFile, ranges: RangePartitioner | None = None
    ) -> None:
        self._ranges = ranges
        self.gauge = gauge
        self.runs = runs
        # The total number of values in the segments that have been encoded so far.
        self.values = 0

    def create_batch_sizer(self, first: int, most: int) -> BatchSizer:
        return BatchSizer(self.gauge, first, most)

    def spill(self, groups: BufferedPairs, *, plain: bool = True, listed: bool = True) -> None:
        """Write the groups to disk as one run, and clear them.

        Raises:
            UserCodeFailure: a key or value cannot be pickled.
            OSError: the file cannot be written.
        """
        self.runs.add(self._encode(groups, plain, listed))
        groups.clear()
        self.gauge.record_spill()

    def forget(self) -> None:
        """Discard all spilled data, so that the map task can start over."""
        self.runs.close()
        self.values = 0

    def segments(
        self, groups: BufferedPairs, *, plain: bool = True, listed: bool = True
    ) -> Iterator[tuple[int, bytes]]:
        """Yield (partition, segment) for the spilled data and ``groups``, in partition order.

        This clears ``groups``, and raises the same errors as :meth:`spill`.
        """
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
