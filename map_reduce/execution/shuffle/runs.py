"""Stores spilled segments in a file, and reads them back by partition.

A *run* is everything in memory at one time, written as segments (``segments.py``) by partition,
one run after another into one file. A partition is then read run by run. So a key's values come
in their original order, and its first spelling first. Keys are divided by their hash alone and
need no order::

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
            yield read_at(self._file.fileno(), length, offset)

    def decoded(self, partition: int) -> Iterator[tuple[SegmentHeader, Segment, str]]:
        """Yield the decoded segments of a partition, each with a name for messages."""
        return map(decode_own_segment, self.segments(partition))

    def bytes_of(self, partition: int) -> int:
        return sum(length for _, length in self._places[partition])

    def close(self) -> None:
        """Delete the file with all runs."""
        if self._file is not None:
            self._file.close()
            self._file = None
            delete_file(self._path)
        self.runs = self.bytes = 0
        self._places = [[] for _ in range(self.partitions)]


def decode_own_segment(data: bytes) -> tuple[SegmentHeader, Segment, str]:
    """Decode a segment that this process has written."""
    header = read_header(data, "the data spilled to disk")
    body = memoryview(data)[HEADER.size :]
    return header, decode_segment(header, body, "the data spilled to disk"), "this task"
