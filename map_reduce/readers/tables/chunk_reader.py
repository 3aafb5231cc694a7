"""Fetches the neighbouring column chunks of a remote Parquet file together.

pyarrow asks for one chunk after another. Its own ``pre_buffer`` holds all that one call reads: that
is either a request for each small row group, or unbounded memory. Here, the first read of a chunk
fetches its whole *run* of neighbours, and each chunk is dropped when pyarrow has taken it.

If a row group is too large for memory, or other tasks read it too, its runs are on the node's disk
instead (``storage/shared_ranges.py``). There, they are cut into ranges of equal size, so that a
request ends in time and fits in memory however large a chunk is.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Protocol

from map_reduce.errors import InputUnreadableError

RUN_BYTES_MAX = 32 << 20

GAP_BYTES_MAX = 8 << 10
"""Unneeded bytes between two chunks that cost less than another request."""


class RangeSource(Protocol):
    """A remote file (``storage/range_reader.py``)."""

    def read_at(self, offset: int, size: int) -> bytes: ...

    def read_shared(self, whole: range, offset: int, size: int) -> bytes: ...


def _list_runs(chunks: Iterable[range], run_bytes: float) -> list[list[range]]:
    runs: list[list[range]] = []
    for chunk in chunks:
        is_near = runs and 0 <= chunk.start - runs[-1][-1].stop <= GAP_BYTES_MAX
        if not is_near or chunk.stop - runs[-1][0].start > run_bytes:
            runs.append([])
        runs[-1].append(chunk)
    return runs


class ChunkReader:
    """Reads a file in requests of up to ``run_bytes``.

    Args:
        chunks: those that can be held in memory.
        shared_groups: the needed chunks of each row group that goes to the disk.
    """

    def __init__(
        self,
        file: RangeSource,
        chunks: list[range],
        shared_groups: list[list[range]],
        run_bytes: int,
    ) -> None:
        self._file = file
        # By the start of each chunk that is not fetched.
        self._runs = {chunk.start: run for run in _list_runs(chunks, run_bytes) for chunk in run}
        self._fetched: dict[int, bytes] = {}  # by their starts
        self._shared = [
            range(start, min(start + run_bytes, run[-1].stop))
            for group in shared_groups
            for run in _list_runs(group, math.inf)
            for start in range(run[0].start, run[-1].stop, run_bytes)
        ]

    def read_at(self, offset: int, size: int) -> bytes:
        """See :class:`OpenFile`."""
        try:
            data = self._read_shared(offset, size) or self._read_held(offset, size)
        except InputUnreadableError:
            # On a slow link, only smaller requests end in time. Other errors come again.
            self._runs.clear()
            self._shared.clear()
            data = b""
        return data + self._file.read_at(offset + len(data), size - len(data))

    def _read_shared(self, offset: int, size: int) -> bytes:
        data = b""
        for whole in self._shared:
            if offset + len(data) in whole and len(data) < size:
                data += self._file.read_shared(whole, offset + len(data), size - len(data))
        return data

    def _read_held(self, offset: int, size: int) -> bytes:
        if offset in self._runs:
            self._fetch(self._runs[offset])
        data = self._fetched.pop(offset, b"")
        if len(data) > size:
            self._fetched[offset + size] = data[size:]
        return data[:size]

    def _fetch(self, run: list[range]) -> None:
        start = run[0].start
        data = self._file.read_at(start, run[-1].stop - start)
        for chunk in run:
            self._runs.pop(chunk.start, None)
            self._fetched[chunk.start] = data[chunk.start - start : chunk.stop - start]
