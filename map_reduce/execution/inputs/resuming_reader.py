"""Shares one reader between an attempt's partial outputs, so that the split is read only once."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from map_reduce.execution.batches import Batch
from map_reduce.execution.inputs.text_batches import TextChunk
from map_reduce.execution.tracking.work_stealing import RecordWindow


class ResumingReader:
    """Reads a split in several passes, without rereading the records of earlier passes.

    Reading resumes only if a pass starts at a later record than the previous pass.

    Attributes:
        last: the exclusive end of the records that any pass needs, or None for the whole split.
    """

    def __init__(self, last: int | None = None) -> None:
        self.last = last
        self._batches: Iterator[Batch] = iter(())
        self._mode: object = None
        # The record at which the previous pass started.
        self._first = -1
        # The last batch that was read, and the numbers of records and bytes before it.
        self._current: Batch | None = None
        self._records_before = 0
        self._bytes_before = 0
        self._chunks: Iterator[TextChunk | None] | None = None
        # The numbers of records and bytes in the text chunks that were read so far.
        self._text_records = self._text_bytes = 0

    @property
    def has_read_batches(self) -> bool:
        """Whether :meth:`read` has been called. If so, :meth:`read_text` must not be called."""
        return self._first >= 0

    def read_text(
        self, first: int, window: RecordWindow, chunks: Iterator[TextChunk | None]
    ) -> Iterator[TextChunk | None]:
        """Yield the text chunks of a partial output, or None if it is not aligned with the chunks.

        Args:
            chunks: the chunks of the whole split. Later calls ignore this argument, and continue
                with the iterator from the first call.
        """
        self._chunks = self._chunks or chunks
        bytes_before = self._text_bytes
        for chunk in self._chunks:
            if chunk is None:
                yield None
                return
            start = self._text_records
            self._text_records = end = start + chunk.lines
            self._text_bytes = chunk.bytes_in
            if end <= first:
                bytes_before = chunk.bytes_in
            elif start < first or (window.last is not None and end > window.last):
                yield None
                return
            else:
                yield chunk._replace(bytes_in=chunk.bytes_in - bytes_before)
                if window.ends_before(end):
                    return

    def read(
        self, first: int, mode: object, open_batches: Callable[[], Iterator[Batch]]
    ) -> Iterator[Batch]:
        """Yield the batches of the split. Records before ``first`` can be placeholders.

        Args:
            mode: identifies how ``open_batches`` reads. A reader is resumed only for an equal mode.
        """
        is_later = first > self._first >= 0 and first >= self._records_before
        if not is_later or mode != self._mode:
            self._batches = open_batches()
            self._current = None
            self._records_before = self._bytes_before = 0
        self._first = first
        self._mode = mode
        if self._records_before:
            numbers = range(self._records_before)
            yield Batch(numbers, numbers, numbers, self._bytes_before)
        if self._current is not None:
            yield self._current
        for batch in self._batches:
            if self._current is not None:
                self._records_before += len(self._current.values)
                self._bytes_before = self._current.bytes_in
            self._current = batch
            yield batch
