"""Remembers a part's records as they were read, for the search for a bad record.

That search maps some records again, after the steps may have changed them. A file is simply reread.
A part could then give its records in another order, so they are restored from their pickles.
"""

from __future__ import annotations

import os
import pickle
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

from map_reduce.execution.sources.copies import RecordPickler

CHUNK_BYTES = 1 << 20
"""Approximate size of the pickles that are kept in memory."""

SLOWDOWN_MAX = 10
"""Maximum ratio of the pickling time to all other time. Records can share a very large object."""

FREE_PICKLING_S = 1.0

_OVERHEAD_BYTES = 64

_Pickles = list[bytes | None]


class RecordHistory:
    """The pickles of the records that an attempt has mapped.

    Args:
        folder: where to store all earlier records. If it is None, only the latest ones are kept.
        read_again: returns the record with a given number, from another call of ``read``. It is
            used for records that cannot be copied.
    """

    def __init__(self, folder: Path | None, read_again: Callable[[int], Any]) -> None:
        self._read_again = read_again
        self._file = None if folder is None else tempfile.TemporaryFile(dir=folder)  # noqa: SIM115
        # The record numbers and the file offset of each stored chunk.
        self._chunks: list[tuple[range, int]] = []
        self._first = 0
        self._recent: _Pickles = []

    def record(self, records: Iterator[Any], first: int) -> Iterator[Any]:
        """Yield the records, which start at number ``first``, and forget any earlier ones."""
        self._chunks = []
        self._first = first
        self._recent = []
        dump = RecordPickler().dump
        now = time.perf_counter
        start_s = now()
        pickling_s = 0.0
        size_bytes = 0
        for record in records:
            if size_bytes > CHUNK_BYTES:
                self._store_recent()
                size_bytes = 0
                if pickling_s > FREE_PICKLING_S + SLOWDOWN_MAX * (now() - start_s - pickling_s):
                    yield record
                    break
            since_s = now()
            data = dump(record)
            pickling_s += now() - since_s
            self._recent.append(data)
            size_bytes += _OVERHEAD_BYTES + len(data or b"")
            yield record
        yield from records

    def replay(self, first: int) -> Iterator[Any]:
        """Yield the records from number ``first`` on. The caller must stop at the current one."""
        numbers = range(0)
        pickles: _Pickles = []
        for number in count(first):
            if number not in numbers:
                numbers, pickles = self._find_chunk(number)
            if (data := pickles[number - numbers.start]) is not None:
                yield pickle.loads(data)
            else:
                yield self._read_again(number)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def _store_recent(self) -> None:
        numbers = range(self._first, self._first + len(self._recent))
        if self._file is not None:
            self._chunks.append((numbers, self._file.seek(0, os.SEEK_END)))
            pickle.dump(self._recent, self._file)
        self._first = numbers.stop
        self._recent = []

    def _find_chunk(self, number: int) -> tuple[range, _Pickles]:
        """Return the numbers and the pickles of the chunk that contains a record."""
        recent = range(self._first, self._first + len(self._recent))
        if number in recent:
            return recent, self._recent
        for numbers, offset in reversed(self._chunks):
            if number in numbers and self._file is not None:
                self._file.seek(offset)
                return numbers, pickle.load(self._file)
        return range(number, number + 1), [None]
