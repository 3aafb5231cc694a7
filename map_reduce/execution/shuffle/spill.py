"""Keeps what a task collects: in tables of compiled code, in memory, and on disk.

**In C** are sums or values in a table, for word counts and indexes, and pairs as the bytes of their
pickles. ``native/table.h`` and ``native/pairs.h`` explain them. They accept only plain pairs. At
the first other pair, the caller (``execution/map/collectors.py``) continues with a dict or with lists. They give
normal segments and results, in the order in which the keys came.

**On disk** are pairs that do not fit in memory. In a job that sorts, a *run* is all pairs that are
in memory at one time, written in the order of their keys, in pieces. At the end all runs are read
in parallel, one piece of each at a time. So each pair is written once and read once, in whatever
order the keys come::

    memory, sorted ──▶ run 0 ─ run 1 ─ … ─ run 63 ──merge──▶ blocks of keys, in order ──▶ reduce
                                            └─ if there are FAN_IN: one run of the next generation

Pieces are small: one piece of each of ``FAN_IN`` runs takes about half the memory of a run. Each
merge step takes the keys up to the *bound*, the lowest of the last keys of all current pieces: all
later keys of any run are at least as large. Sorting is stable and runs are taken in the order in
which they were written. So a key's values stay in order, and of equal keys the first is kept.

This requires keys that can be compared, and that are equal only if a dict treats them as equal
(``partitions.py``). Other keys are divided into parts, as described below.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from map_reduce.execution.shuffle.memory import Gauge, Pace
from map_reduce.execution.shuffle.pairs import (
    Pairs,
)
from map_reduce.execution.shuffle.partitions import (
    written,
    written_as_they_came,
    written_in_order,
)
from map_reduce.execution.shuffle.ranges import RangePartitioner
from map_reduce.execution.shuffle.segments import (
    HEADER,
    Header,
    Segment,
    decoded,
    header_of,
)
from map_reduce.execution.shuffle.tables import GroupTable, PackedPairs, SumTable

# ------------------------------------------------------------------ groups in memory and on disk


# ----------------------------------------------------------------------
# Groups on disk, written when memory runs short.
#
# A *run* is everything in memory at one time, written as segments (``segments.py``) by partition,
# one run after another into one file. A partition is then read run by run. So a key's values come
# in their original order, and its first spelling first. Keys are divided by their hash alone and
# need no order.
#
#     file   │ run 0:  p0 p1 p1 p2 │ run 1:  p0 p2 p2 │ …       partition 2: ─ p2 ─ p2 ─ p2


class Runs:
    """A file of runs.

    Args:
        path: the file, created with the first run.
        partitions: how many partitions there are.

    Attributes:
        runs: how many runs were written.
        bytes: the size of all runs.
    """

    def __init__(self, path: Path, partitions: int) -> None:
        self.partitions = partitions
        self.runs = 0
        self.bytes = 0
        self._path = path
        self._file: BinaryIO | None = None
        self._places: list[list[tuple[int, int]]] = [[] for _ in range(partitions)]

    def add(self, segments: Iterator[tuple[int, bytes]]) -> None:
        """Write a run: segments, each after its partition. Raises OSError."""
        if self._file is None:
            self._file = open(self._path, "w+b")  # noqa: SIM115  closed by close()
        for partition, data in segments:
            self._file.write(data)
            self._places[partition].append((self.bytes, len(data)))
            self.bytes += len(data)
        self._file.flush()
        self.runs += 1

    def segments(self, partition: int) -> Iterator[bytes]:
        """Yield the segments of a partition, run by run, each with its header. Raises OSError."""
        for offset, length in self._places[partition]:
            assert self._file is not None
            yield os.pread(self._file.fileno(), length, offset)

    def decoded(self, partition: int) -> Iterator[tuple[Header, Segment, str]]:
        """The same, decoded, each with a name for messages."""
        return map(decoded_whole, self.segments(partition))

    def bytes_of(self, partition: int) -> int:
        return sum(length for _, length in self._places[partition])

    def close(self) -> None:
        """Delete the file with all runs."""
        if self._file is not None:
            self._file.close()
            self._file = None
            self._path.unlink(missing_ok=True)
        self.runs = self.bytes = 0
        self._places = [[] for _ in range(self.partitions)]


def decoded_whole(data: bytes) -> tuple[Header, Segment, str]:
    """Decode a segment that this process has written."""
    header = header_of(data, "what was put on disk")
    body = memoryview(data)[HEADER.size :]
    return header, decoded(header, body, "what was put on disk"), "this task"


HeldPairs = dict[Any, Any] | Pairs | PackedPairs | SumTable | GroupTable
"""What a map task holds in memory: groups; pairs, sorted if partitions are ranges; pairs as bytes;
or a table, if partitions depend on hashes."""


class Spiller:
    """Decides when a map task writes its groups to disk, and writes them.

    ``ranges``: the ranges that decide a key's partition; None: its hash decides.
    """

    def __init__(self, gauge: Gauge, runs: Runs, ranges: RangePartitioner | None = None) -> None:
        self._ranges = ranges
        self.gauge = gauge
        self.runs = runs
        self.values = 0  # in all segments written so far

    def pace(self, first: int, most: int) -> Pace:
        return Pace(self.gauge, first, most)

    def spill(self, groups: HeldPairs, *, plain: bool = True, listed: bool = True) -> None:
        """Write the groups as a run, and empty them.

        Raises:
            Stopped: a key or a value does not pickle.
            OSError: the file cannot be written.
        """
        self.runs.add(self._written(groups, plain, listed))
        groups.clear()
        self.gauge.relieved()

    def forget(self) -> None:
        """Delete everything on disk: the map starts again."""
        self.runs.close()
        self.values = 0

    def segments(
        self, groups: HeldPairs, *, plain: bool = True, listed: bool = True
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
            yield from self._written(groups, plain, listed)
            groups.clear()

    def _written(self, groups: HeldPairs, plain: bool, listed: bool) -> Iterator[tuple[int, bytes]]:
        ranges = self._ranges
        if isinstance(groups, Pairs):
            if ranges is None:
                made = written_as_they_came(groups, self.runs.partitions)
            else:
                made = written_in_order(groups, ranges)
        elif isinstance(groups, PackedPairs):
            made = groups.written(self.runs.partitions, ranges)
        elif isinstance(groups, GroupTable | SumTable):
            made = groups.written(self.runs.partitions)
        else:
            partitions = self.runs.partitions
            made = written(groups, partitions, plain=plain, listed=listed, ranges=ranges)
        for partition, data, values in made:
            self.values += values
            yield partition, data
