"""Keeps the encoded rows of a file or a partition on disk, and reads any range of them back."""

from __future__ import annotations

import os
import pickle
from bisect import bisect_right
from collections.abc import Iterator
from typing import Any, BinaryIO

from map_reduce.writers.arrow_rows import ArrowRows


class WaitingRows:
    """Rows in a file that other instances can share. A value is one row, or an ``ArrowRows``.

    Attributes:
        size_bytes: the size of their pickles.
    """

    def __init__(self, file: BinaryIO) -> None:
        self.size_bytes = 0
        self._file = file
        self._offsets: list[int] = []
        self._first_rows = [0]  # of each piece, and then the number of all rows
        self._loaded: tuple[int, Any] = (-1, None)  # many small files can come from one piece

    def __len__(self) -> int:
        return self._first_rows[-1]

    def add(self, values: list[Any]) -> None:
        """Add values. The None that follow a frame (``files.pairs_of_frame``) are left out."""
        rows: list[Any] = []
        for value in values:
            if type(value) is ArrowRows:
                self._add_piece(rows)
                self._add_piece(value)
                rows = []
            elif value is not None:
                rows.append(value)
        self._add_piece(rows)

    def _add_piece(self, piece: list[Any] | ArrowRows) -> None:
        if len(piece):
            self._offsets.append(self._file.seek(0, os.SEEK_END))
            pickle.dump(piece, self._file, pickle.HIGHEST_PROTOCOL)
            self.size_bytes += self._file.tell() - self._offsets[-1]
            self._first_rows.append(len(self) + len(piece))

    def read(self, start: int, stop: int) -> Iterator[list[Any]]:
        """Yield the values for this range of rows, some at a time."""
        while start < stop:
            number = bisect_right(self._first_rows, start) - 1
            if self._loaded[0] != number:
                self._file.seek(self._offsets[number])
                self._loaded = number, pickle.load(self._file)
            first = self._first_rows[number]
            rows = self._loaded[1][start - first : stop - first]
            yield [rows] if type(rows) is ArrowRows else rows
            start += len(rows)
