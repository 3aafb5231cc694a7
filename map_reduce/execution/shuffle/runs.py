"""Stores spilled segments in a file, and reads them back by partition.

A *run* is the output of one spill: the buffered data, as segments (``segments.py``) in partition
order. All runs are appended to one file, and a partition is read run by run. This preserves the
order of a key's values, and which of several equal keys came first. Keys are partitioned by hash
alone, so they need not be sortable::

    file   │ run 0:  p0 p1 p1 p2 │ run 1:  p0 p2 p2 │ …       partition 2: ─ p2 ─ p2 ─ p2
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from map_reduce.execution.shuffle.segments import (
    HEADER,
    Segment,
    SegmentHeader,
    decode_segment,
    read_header,
)
from map_reduce.system.files import delete_file, read_at


class RunFile:
    """A spill file, which holds a sequence of runs and an index of their segments.

    Args:
        path: the path of the file, which is created when the first run is written.
        partitions: the number of partitions.

    Attributes:
        runs: the number of runs written so far.
        bytes: the total size of the runs.
    """

    def __init__(self, path: Path, partitions: int) -> None:
        self.partitions = partitions
        self.runs = 0
        self.bytes = 0
        self._path = path
        self._file: BinaryIO | None = None
        self._locations: list[list[tuple[int, int]]] = [[] for _ in range(partitions)]

    def add(self, segments: Iterator[tuple[int, bytes]]) -> None:
        """Append a run, given as (partition, segment) tuples. Raises OSError."""
        if self._file is None:
            self._file = open(self._path, "w+b")  # noqa: SIM115  closed by close()
        for partition, data in segments:
            self._file.write(data)
            self._locations[partition].append((self.bytes, len(data)))
            self.bytes += len(data)
        self._file.flush()
        self.runs += 1

    def segments(self, partition: int) -> Iterator[bytes]:
        """Yield a partition's encoded segments, including headers, in run order. Raises OSError."""
        for offset, length in self._locations[partition]:
            assert self._file is not None
            yield read_at(self._file.fileno(), length, offset)

    def iter_decoded_segments(self, partition: int) -> Iterator[tuple[SegmentHeader, Segment, str]]:
        """Yield a partition's decoded segments, each with a source name for error messages."""
        return map(decode_own_segment, self.segments(partition))

    def get_partition_bytes(self, partition: int) -> int:
        return sum(length for _, length in self._locations[partition])

    def close(self) -> None:
        """Close and delete the file, discarding all runs."""
        if self._file is not None:
            self._file.close()
            self._file = None
            delete_file(self._path)
        self.runs = self.bytes = 0
        self._locations = [[] for _ in range(self.partitions)]


def decode_own_segment(data: bytes) -> tuple[SegmentHeader, Segment, str]:
    """Decode a segment that this process has written."""
    header = read_header(data, "the data spilled to disk")
    body = memoryview(data)[HEADER.size :]
    return header, decode_segment(header, body, "the data spilled to disk"), "this task"
