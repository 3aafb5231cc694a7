"""Merges an attempt's partial outputs, whether cached or newly mapped, into its final output."""

from __future__ import annotations

from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from map_reduce.errors import BadPairError
from map_reduce.execution.cache.output_file import read_pairs, read_segments
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.map.output_writer import MapOutputWriter
from map_reduce.execution.outputs.result_writer import ResultWriter
from map_reduce.execution.shuffle.repartitioning import repartition
from map_reduce.execution.shuffle.runs import RunFile
from map_reduce.execution.shuffle.serialization import explain_unpicklable, pickling_error
from map_reduce.messages.local_files import LocalEntry
from map_reduce.messages.work import KeptOutput

HELD_BYTES_MAX = 1 << 20
"""Maximum output size to merge in memory. Creating a file would take longer than a small task."""


class PartialOutput(NamedTuple):
    """A partial output, which occupies the first ``size_bytes`` of a cache entry.

    Attributes:
        is_current: whether the segments can be copied unchanged, without being encoded again.
        as_ones: whether each value has to be replaced by 1, for a job that counts the values.
    """

    entry: LocalEntry
    size_bytes: int
    is_current: bool = True
    as_ones: bool = False


class MergedOutput(NamedTuple):
    """An attempt's final output. ``path`` is None if the output has no file."""

    sizes: tuple[int, ...]
    values: int
    size_bytes: int
    path: Path | None
    kept: KeptOutput | None = None


class OutputMerger(Protocol):
    """Merges partial outputs, which are added in the order of their records."""

    def add(self, piece: PartialOutput) -> bool:
        """Append a partial output. Return whether its ints were summed without a combiner."""

    def finish(self) -> MergedOutput: ...

    def close(self) -> None: ...


class SegmentMerger:
    """Merges partial outputs for a shuffle by concatenating their segments, as after spills."""

    def __init__(self, path: Path, small: bytearray | None, partitions: int) -> None:
        self._path = path
        self._small = small
        self._runs = RunFile(path.with_name("joined"), partitions)
        # The segments that are still in memory, by partition. They come after the spilled runs.
        self._held: list[list[bytes]] = [[] for _ in range(partitions)]
        self._sizes = [0] * partitions
        self._values = self._held_bytes = 0

    def add(self, piece: PartialOutput) -> bool:
        has_sums = False
        for header, data in read_segments(piece.entry, piece.size_bytes):
            has_sums = has_sums or header.added
            self._values += header.values
            if piece.is_current and not piece.as_ones:
                self._buffer_segment(header.partition, data)
            else:
                for partition, part in repartition(data, len(self._held), as_ones=piece.as_ones):
                    self._buffer_segment(partition, part)
        return has_sums

    def _buffer_segment(self, partition: int, data: bytes) -> None:
        self._held[partition].append(data)
        self._sizes[partition] += len(data)
        self._held_bytes += len(data)
        if self._held_bytes > HELD_BYTES_MAX:
            held = self._held
            self._runs.add((number, data) for number, own in enumerate(held) for data in own)
            self._held = [[] for _ in held]
            self._held_bytes = 0

    def finish(self) -> MergedOutput:
        with closing(MapOutputWriter(self._path, self._small)) as output:
            for partition, held in enumerate(self._held):
                for data in chain(self._runs.segments(partition), held):
                    output.write(data)
            path = output.finish()
        return MergedOutput(tuple(self._sizes), self._values, sum(self._sizes), path)

    def close(self) -> None:
        self._runs.close()


class PairMerger:
    """Merges the partial outputs of a stage without a shuffle, using the stage's writer."""

    def __init__(self, path: Path, writer: ResultWriter, partitions: int) -> None:
        self._path = path
        self._writer = writer
        self._partitions = partitions

    def add(self, piece: PartialOutput) -> bool:
        for keys, values in read_pairs(piece.entry, piece.size_bytes):
            self._writer.keys.extend(keys)
            self._writer.values.extend(values)
            self._writer.flush()
        return False

    def finish(self) -> MergedOutput:
        writer = self._writer
        kept = KeptOutput(writer.finish(), writer.sample())
        path = self._path if kept.part.ref else None
        return MergedOutput((0,) * self._partitions, writer.records, writer.bytes, path, kept)

    def close(self) -> None:
        self._writer.close()


class PartialOutputWriter(ResultWriter):
    """Writes the pairs of a partial output in the format that :class:`PairMerger` reads."""

    def _explain_unpicklable(
        self, keys: list[Any], values: list[Any], error: Exception
    ) -> UserCodeFailure:
        for item in (*values, *keys):
            if reason := pickling_error(item):
                where = f"for the cache, the item {format_value(item)}"
                headline = explain_unpicklable(item, "value", reason)
                return UserCodeFailure(BadPairError, where, headline, unpicklable=True)
        return UserCodeFailure(BadPairError, "for the cache", original=error)
