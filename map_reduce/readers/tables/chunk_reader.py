"""Coalesces reads of adjacent column chunks in a remote Parquet file.

pyarrow requests one chunk at a time. Its ``pre_buffer`` option buffers everything that one call
reads, which means either one request per small row group, or unbounded memory. Here, the first read
of a chunk fetches its whole *run* of adjacent chunks, and each chunk is freed once pyarrow has
consumed it.

If a row group is too large for memory, or other tasks read it too, its runs are stored on the
node's disk instead (``storage/shared_ranges.py``). They are then divided into ranges of equal size,
so that each request finishes within the timeout and fits in memory, however large a chunk is.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Protocol

from map_reduce.errors import InputUnreadableError

RUN_BYTES_MAX = 32 << 20

GAP_BYTES_MAX = 8 << 10
"""Maximum gap between two chunks that is cheaper to download than to send another request."""


class RangeSource(Protocol):
    """The interface of a remote file that supports range reads (``storage/range_reader.py``)."""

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
    """Reads a remote file's column chunks in requests of up to ``run_bytes``.

    Args:
        chunks: the byte ranges of the chunks that can be buffered in memory.
        shared_groups: the required chunks of each row group that is buffered on disk.
    """

    def __init__(
        self,
        file: RangeSource,
        chunks: list[range],
        shared_groups: list[list[range]],
        run_bytes: int,
    ) -> None:
        self._file = file
        # Maps the offset of each unfetched chunk to its run.
        self._runs = {chunk.start: run for run in _list_runs(chunks, run_bytes) for chunk in run}
        self._fetched: dict[int, bytes] = {}  # offset -> data
        self._shared = [
            range(start, min(start + run_bytes, run[-1].stop))
            for group in shared_groups
            for run in _list_runs(group, math.inf)
            for start in range(run[0].start, run[-1].stop, run_bytes)
        ]

    def read_at(self, offset: int, size: int) -> bytes:
        """Read up to ``size`` bytes at an offset, using buffered chunks where possible."""
        try:
            data = self._read_shared(offset, size) or self._read_buffered(offset, size)
        except InputUnreadableError:
            # A large request can time out on a slow link, so stop coalescing requests. If the error
            # has another cause, the direct read below raises it again.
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

    def _read_buffered(self, offset: int, size: int) -> bytes:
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
