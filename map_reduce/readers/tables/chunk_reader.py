"""Fetches the neighbouring column chunks of a remote Parquet file together.

pyarrow asks for one chunk after another. Its own ``pre_buffer`` holds all that one call reads: that
is either a request for each small row group, or unbounded memory. Here, the first read of a chunk
fetches its whole *run* of neighbours, and each chunk is dropped when pyarrow has taken it.
"""

from __future__ import annotations

from collections.abc import Iterable

from map_reduce.errors import InputUnreadableError
from map_reduce.readers.storage.local import OpenFile

RUN_BYTES_MAX = 32 << 20

GAP_BYTES_MAX = 8 << 10
"""Unneeded bytes between two chunks that cost less than another request."""


class ChunkReader:
    """Reads a file of which these chunks are needed, in runs of up to ``run_bytes``."""

    def __init__(self, file: OpenFile, chunks: Iterable[range], run_bytes: int) -> None:
        self._file = file
        self._runs: dict[int, list[range]] = {}  # by the start of each chunk that is not fetched
        self._fetched: dict[int, bytes] = {}  # by their starts
        run: list[range] = []
        for chunk in chunks:
            is_near = run and 0 <= chunk.start - run[-1].stop <= GAP_BYTES_MAX
            if not is_near or chunk.stop - run[0].start > run_bytes:
                run = []
            run.append(chunk)
            self._runs[chunk.start] = run

    def read_at(self, offset: int, size: int) -> bytes:
        """See :class:`OpenFile`."""
        if offset in self._runs:
            self._fetch(self._runs[offset])
        data = self._fetched.pop(offset, b"")
        if len(data) > size:
            self._fetched[offset + size] = data[size:]
            return data[:size]
        return data + self._file.read_at(offset + len(data), size - len(data))

    def _fetch(self, run: list[range]) -> None:
        start = run[0].start
        try:
            data = self._file.read_at(start, run[-1].stop - start)
        except InputUnreadableError:
            # On a slow link, only smaller requests end in time. Other errors come again.
            self._runs.clear()
            return
        for chunk in run:
            self._runs.pop(chunk.start, None)
            self._fetched[chunk.start] = data[chunk.start - start : chunk.stop - start]
