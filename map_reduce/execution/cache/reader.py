"""Lets the pieces of one attempt share a reader, so that its split is read only once."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from map_reduce.execution.batches import Batch
from map_reduce.execution.text_batches import TextChunk
from map_reduce.execution.work_stealing import RecordWindow


class ResumingReader:
    """Continues the reader of the previous pass over a split, if the new pass begins later."""

    def __init__(self) -> None:
        self._batches: Iterator[Batch] = iter(())
        self._mode: object = None
        self._first = -1  # at which the previous pass began
        self._current: Batch | None = None  # the last batch that was read
        self._records_before = 0  # that batch
        self._bytes_before = 0
        self._chunks: Iterator[TextChunk | None] | None = None
        self._text_records = self._text_bytes = 0  # in the chunks that were read

    @property
    def has_read_batches(self) -> bool:
        """If so, :meth:`read_text` must not be called any more."""
        return self._first >= 0

    def read_text(
        self, first: int, window: RecordWindow, chunks: Iterator[TextChunk | None]
    ) -> Iterator[TextChunk | None]:
        """Yield the text of a piece, and None if it does not consist of whole chunks.

        Args:
            chunks: those of the whole split. Only the first piece reads its own.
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
        """Yield the batches of the split. Those before record ``first`` can be placeholders.

        Args:
            mode: is equal for calls whose ``open_batches`` read in the same way.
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
