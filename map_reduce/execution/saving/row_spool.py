"""Buffers the encoded rows of a file or partition on disk, and reads back any range of them."""

from __future__ import annotations

import os
import pickle
from bisect import bisect_right
from collections.abc import Iterator
from typing import Any, BinaryIO

from map_reduce.writers.arrow_rows import ArrowRows


class RowSpool:
    """A sequence of rows that is buffered in a file, which other instances can share.

    Each value is either a single row or an ``ArrowRows``.

    Attributes:
        size_bytes: the total size of the pickled rows.
    """

    def __init__(self, file: BinaryIO) -> None:
        self.size_bytes = 0
        self._file = file
        self._offsets: list[int] = []
        # The index of each chunk's first row, followed by the total number of rows.
        self._first_rows = [0]
        # The last chunk that was read is cached, because it can supply many small files.
        self._loaded: tuple[int, Any] = (-1, None)

    def __len__(self) -> int:
        return self._first_rows[-1]

    def add(self, values: list[Any]) -> None:
        """Append values, omitting the None placeholders from ``files.frame_to_pairs``."""
        rows: list[Any] = []
        for value in values:
            if type(value) is ArrowRows:
                self._add_chunk(rows)
                self._add_chunk(value)
                rows = []
            elif value is not None:
                rows.append(value)
        self._add_chunk(rows)

    def _add_chunk(self, chunk: list[Any] | ArrowRows) -> None:
        if len(chunk):
            self._offsets.append(self._file.seek(0, os.SEEK_END))
            pickle.dump(chunk, self._file, pickle.HIGHEST_PROTOCOL)
            self.size_bytes += self._file.tell() - self._offsets[-1]
            self._first_rows.append(len(self) + len(chunk))

    def read(self, start: int, stop: int) -> Iterator[list[Any]]:
        """Yield the values for the rows from ``start`` to ``stop - 1``, in chunks."""
        while start < stop:
            number = bisect_right(self._first_rows, start) - 1
            if self._loaded[0] != number:
                self._file.seek(self._offsets[number])
                self._loaded = number, pickle.load(self._file)
            first = self._first_rows[number]
            rows = self._loaded[1][start - first : stop - first]
            yield [rows] if type(rows) is ArrowRows else rows
            start += len(rows)
