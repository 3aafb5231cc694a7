"""Reads the segments of a reduce task's map outputs, by partition.

Only the headers are read in advance. Segments are then read one at a time, with at most one file
open, so neither the buffered data nor the number of open files grows with the number of map tasks.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from map_reduce.errors import (
    BlockCorruptError,
    ClusterError,
    MapReduceError,
)
from map_reduce.execution.shuffle.segments import (
    HEADER,
    Segment,
    SegmentHeader,
    decode_segment,
    read_header,
)
from map_reduce.messages.local_files import LocalSource
from map_reduce.messages.work import ReduceWork
from map_reduce.system.files import open_descriptor, read_at

UNUSABLE_SOURCES_MAX = 10_000
"""Maximum number of unusable map outputs that an attempt reports.

This limits the size of the message. A retry reports the remaining outputs.
"""

_INTS = frozenset((int, bool))


class UnusableSources(Exception):
    """Raised if map outputs are corrupt or hold unusable sums. ``numbers`` are their indices."""

    def __init__(self, numbers: Sequence[int], error: MapReduceError) -> None:
        super().__init__(numbers, error)
        self.numbers = numbers
        self.error = error


class _SegmentLocation(NamedTuple):
    number: int
    header: SegmentHeader
    # The file offset of the segment's body.
    body: int


class ShuffleReader:
    """Reads the segments in a reduce task's input files, which are given in split order.

    Args:
        names: the names of the files, for error messages.

    Raises:
        UnusableSources: a file is not an ordered sequence of segments of ``partitions``.
        OSError: a file cannot be read.
    """

    def __init__(
        self, files: Sequence[LocalSource], names: Sequence[str], partitions: range
    ) -> None:
        self._files = files
        self._names = names
        self._locations: dict[int, list[_SegmentLocation]] = {
            partition: [] for partition in partitions
        }
        with closing(_OpenFileCache()) as opened:
            for number, source in enumerate(files):
                try:
                    self._scan(number, source, opened)
                except BlockCorruptError as error:
                    raise UnusableSources([number], error) from error

    def _scan(self, number: int, source: LocalSource, opened: _OpenFileCache) -> None:
        if not source.length_bytes:
            return
        name = self._names[number]
        position = source.offset
        end = source.offset + source.length_bytes
        last = -1
        file = opened.descriptor(source.path)
        while position < end:
            header = read_header(read_at(file, min(HEADER.size, end - position), position), name)
            body = position + HEADER.size
            position = body + header.body_bytes
            if position > end:
                raise BlockCorruptError(f"{name} ends within partition {header.partition}")
            if header.partition < last or header.partition not in self._locations:
                raise BlockCorruptError(
                    f"{name} has partition {header.partition}, which was not requested"
                )
            last = header.partition
            self._locations[last].append(_SegmentLocation(number, header, body))

    @property
    def nonempty_partitions(self) -> list[int]:
        """The numbers of the non-empty partitions, in order."""
        return [partition for partition, found in self._locations.items() if found]

    def choose_partitions(self, order_partition: int) -> list[int]:
        """Return either the order partition or the other non-empty ones (``repartitioning.py``)."""
        copies = {location.number for location in self._locations.get(order_partition, ())}
        sources = {number for number, source in enumerate(self._files) if source.length_bytes}
        if 0 in self._locations and copies and copies == sources:
            return [order_partition]
        return [partition for partition in self.nonempty_partitions if partition != order_partition]

    def segments(self, partition: int) -> Iterator[tuple[SegmentHeader, Segment, str]]:
        """Yield a partition's segments in split order, each with its header and source name.

        Raises:
            UnusableSources: a segment does not match its checksum, or it contains values other than
                ints while the ints of other segments were pre-summed.
            OSError: a file cannot be read.
        """
        added = [
            location.number for location in self._locations[partition] if location.header.added
        ]
        with closing(_OpenFileCache()) as opened:
            for number, header, body in self._locations[partition]:
                name = self._names[number]
                data = read_at(opened.descriptor(self._files[number].path), header.body_bytes, body)
                try:
                    segment = decode_segment(header, data, name)
                except BlockCorruptError as error:
                    raise UnusableSources([number], error) from error
                # Free the raw bytes early. If they were compressed, the segment does not reference
                # them.
                del data
                # Report the uncompressed size, because readers estimate their memory usage from it.
                if header.is_compressed:
                    header = header._replace(body_bytes=len(segment.body))
                if added and not header.added and not _INTS.issuperset(map(type, segment.values)):
                    raise self._make_unusable_sums_error(self._names[added[0]], name)
                yield header, segment, name

    def _make_unusable_sums_error(self, added: str, others: str) -> UnusableSources:
        locations = chain.from_iterable(self._locations.values())
        numbers = sorted({location.number for location in locations if location.header.added})
        reason = (
            f"the ints in {added} were added up early, which can change the last digits of the "
            f"result, because there are other numbers in {others}: the map tasks run again "
            "without early addition"
        )
        return UnusableSources(numbers[:UNUSABLE_SOURCES_MAX], ClusterError(reason))


class _OpenFileCache:
    """Keeps the last file open, since small map outputs are often in the same file."""

    def __init__(self) -> None:
        self._path: Path | None = None
        self._descriptor = -1

    def descriptor(self, path: Path) -> int:
        """Return a descriptor for the file, which is valid until the next call. Raises OSError."""
        if path is not self._path and path != self._path:
            self.close()
            self._descriptor = open_descriptor(path, os.O_RDONLY)
            self._path = path
        return self._descriptor

    def close(self) -> None:
        if self._path is not None:
            self._path = None
            os.close(self._descriptor)


def source_names(work: ReduceWork) -> list[str]:
    """Return a name for each of a reduce task's sources, for use in error messages."""
    return [f"map output {source.name} of node {source.node}" for source in work.sources]
