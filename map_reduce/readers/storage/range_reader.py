"""Reads a split of a remote file with range requests, so that many workers can share the file.

The first range is small, because often only a little data is needed. Later ranges grow as long as
they download quickly, and each is requested while the previous range is being processed. If a split
consists of many small files, the first ranges of the upcoming files are prefetched.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

from map_reduce.errors import InputMissingError, InputUnreadableError
from map_reduce.messages.splits import FileText
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.storage.connections import PendingRequest
from map_reduce.readers.storage.remote import open_store_for_file
from map_reduce.readers.storage.shared_ranges import SharedRanges
from map_reduce.readers.storage.store_errors import file_deleted_error

RANGE_BYTES_MIN = 256 << 10
"""Initial and minimum size of a range request."""

RANGE_BYTES_MAX = 8 << 20
"""Maximum size of a range request."""


RANGE_GROWTH = 4
"""Factor by which the size of range requests grows or shrinks."""


QUICK_S = 2.0
"""Download time below which the next range request is made larger."""

SLOW_S = 8.0
"""Download time above which the next range request is made smaller."""


FOOTER_BYTES = 64 << 10
"""Number of bytes to fetch from the end of a table file, which pyarrow reads first."""


PREFETCH_FILES = 8
"""Number of small files to prefetch while the current file is being read."""

_prefetched: dict[FileText, Future[RemoteFile]] = {}


class RemoteFile:
    """The remote counterpart of :class:`~map_reduce.readers.storage.local.OpenFile`, for one split.

    Attributes:
        is_encoded: whether :meth:`check_unchanged` found a ``Content-Encoding`` that must be
            decoded. S3 listings do not include that header.
    """

    def __init__(self, split: FileText) -> None:
        self._store = open_store_for_file(split)
        self._split = split
        self._is_table = get_record_kind(split.format).is_table
        self._position = split.start
        self._data_start = split.start
        self._data = b""
        self._range_bytes = RANGE_BYTES_MIN
        self._next_range: tuple[int, int, float, PendingRequest[bytes]] | None = None
        self._unchecked = False
        self._shared = SharedRanges(split)
        self.is_encoded = False

    def read(self, size: int = -1, /) -> bytes:
        """Read ``size`` bytes, or fewer at the end of the split. Raises InputError."""
        end = self._split.end
        if size >= 0:
            end = min(end, self._position + size)
        chunks = []
        while self._position < end:
            at = self._position - self._data_start
            if not 0 <= at < len(self._data):
                self._fetch_next_range()
                at = 0
            chunk = self._data[at : at + end - self._position]
            self._position += len(chunk)
            chunks.append(chunk)
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def _fetch_next_range(self) -> None:
        """Fetch the range at the current position. For sequential reads, request the next too."""
        start = self._position
        in_order = bool(self._data) and start == self._data_start + len(self._data)
        if not in_order:
            self._range_bytes = RANGE_BYTES_MIN
        end = min(start + self._range_bytes, self._split.end)
        since_s = time.monotonic()
        pending: PendingRequest[bytes] | None = None
        if self._next_range is not None and self._next_range[0] == start:
            _, end, since_s, pending = self._next_range
        elif self._next_range is not None:
            self._next_range[3].cancel()
        self._next_range = None
        self._data = self._fetch(start, end, pending)
        self._data_start = start
        now_s = time.monotonic()
        if now_s - since_s < QUICK_S:
            self._range_bytes = min(RANGE_GROWTH * self._range_bytes, RANGE_BYTES_MAX)
        elif now_s - since_s > SLOW_S:
            self._range_bytes = max(self._range_bytes // RANGE_GROWTH, RANGE_BYTES_MIN)
        if in_order and end < self._split.end:
            next_end = min(end + self._range_bytes, self._split.end)
            self._next_range = end, next_end, now_s, self._store.range(end, next_end, self._split)

    def _fetch(self, start: int, end: int, pending: PendingRequest[bytes] | None = None) -> bytes:
        def check(data: bytes) -> None:
            if len(data) != end - start:
                raise ConnectionError(f"the server sent {len(data)} bytes instead of {end - start}")

        self._unchecked = True
        try:
            return self._store.retry(
                lambda: self._store.range(start, end, self._split), pending, check
            )
        except InputMissingError:
            raise file_deleted_error(self._split.path) from None
        except InputUnreadableError:
            # The range might no longer exist because the file has changed. If the check itself
            # fails, report the original error, which has the real cause.
            with suppress(InputUnreadableError):
                self._store.check(self._split)
            raise

    def seek(self, position: int, /) -> int:
        self._position = position
        return position

    def read_at(self, offset: int, size: int) -> bytes:
        """Read bytes at an offset, fetching exactly that range unless it is already in memory.

        For a table, the first call also fetches the footer, or the whole file if it is small. See
        :class:`OpenFile`.
        """
        if self._is_table and not self._data and (total := self._split.file_size):
            self._data_start = max(0, total - FOOTER_BYTES) if total > RANGE_BYTES_MIN else 0
            footer = range(self._data_start, total)
            # The file's other splits need the footer too, so share the download.
            if self._split.end - self._split.start < total:
                self._data = self.read_shared(footer, footer.start, len(footer))
            if len(self._data) < len(footer):
                self._data = self._fetch(footer.start, total)
        end = min(offset + size, self._split.file_size)
        if self._data_start <= offset and end <= self._data_start + len(self._data):
            return self._data[offset - self._data_start : end - self._data_start]
        return self._fetch(offset, end) if end > offset else b""

    def read_shared(self, whole: range, offset: int, size: int) -> bytes:
        """Read from a range that a node's workers share. See :meth:`SharedRanges.read`."""
        return self._shared.read(whole, offset, size, self._download)

    def _download(self, whole: range) -> bytes:
        """Download a byte range to share with other workers, and check that the file is unchanged.

        The other workers rely on this check, because they do not contact the store.
        """
        data = self._fetch(whole.start, whole.stop)
        self._check_ranges()
        return b"" if self.is_encoded else data

    def check_unchanged(self, split: FileText) -> None:
        """Check that the file is unchanged since it was split. See :class:`OpenFile`.

        The start of the split, or a table's footer, is read first, because the metadata in that
        response can save a request.
        """
        if self._is_table:
            self.read_at(0, 0)
        elif not self._data and split.end > split.start:
            self.read(1)
            self.seek(split.start)
        self._check_ranges()

    def _check_ranges(self) -> None:
        if self._unchecked:
            status = self._store.check_ranges(self._split)
            self.is_encoded = status is not None and status.is_encoded(self._split.format)
            self._unchecked = False

    def close(self) -> None:
        """Discard buffered data and cancel pending requests. The store's connections stay open."""
        self._data = b""
        if self._next_range is not None:
            self._next_range[3].cancel()
            self._next_range = None

    def __enter__(self) -> RemoteFile:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def prefetch(splits: Iterable[FileText]) -> Iterator[FileText]:
    """Yield the splits, while prefetching the start of the upcoming files.

    For small files, request latency dominates the read time.
    """
    waiting: deque[FileText] = deque()
    with ThreadPoolExecutor(PREFETCH_FILES, "map-reduce-ahead") as threads:
        try:
            for split in splits:
                _prefetched[split] = threads.submit(_open_and_check, split)
                waiting.append(split)
                if len(waiting) > PREFETCH_FILES:
                    yield waiting.popleft()
            while waiting:
                yield waiting.popleft()
        finally:
            for split in waiting:
                if (future := _prefetched.pop(split, None)) is not None:
                    future.cancel()


def _open_and_check(split: FileText) -> RemoteFile:
    file = RemoteFile(split)
    file.check_unchanged(split)
    return file


def open_remote_file(split: FileText) -> RemoteFile:
    """Open a remote file. If it was prefetched, raise any InputError from the prefetch."""
    future = _prefetched.pop(split, None)
    return RemoteFile(split) if future is None else future.result()
