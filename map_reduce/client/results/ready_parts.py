"""Tracks and orders the output parts that become available while a job is running."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from map_reduce.messages import JobStatus, OutputPart, StreamPosition


def pop_ready_parts(
    status: JobStatus, position: StreamPosition
) -> tuple[StreamPosition, tuple[OutputPart, ...]]:
    """Return the new stream position, and the parts that ``status`` reports as ready."""
    # Ignore a stale master that does not yet know that it has been replaced.
    if status.epoch < position.epoch:
        return position, ()
    before = position.parts if status.epoch == position.epoch else 0
    return StreamPosition(status.epoch, before + len(status.ready)), status.ready


class PartOrder:
    """Yields each output part exactly once, even though a new master lists all parts again.

    Args:
        ordered: whether to hold back a part until all preceding parts have been yielded.
    """

    def __init__(self, *, ordered: bool) -> None:
        self._ordered = ordered
        self._delivered: set[tuple[int, int]] = set()
        self._waiting: dict[tuple[int, int], OutputPart] = {}
        self._next = 0, 0

    def add(self, parts: Iterable[OutputPart]) -> Iterator[OutputPart]:
        """Add newly available parts, and yield every part that can now be delivered."""
        for part in parts:
            if part.span is not None and part.span.place not in self._delivered:
                self._waiting[part.span.place] = part
        while self._waiting and (self._next in self._waiting or not self._ordered):
            part = self._waiting.pop(self._next if self._ordered else next(iter(self._waiting)))
            assert part.span is not None
            self._delivered.add(part.span.place)
            self._next = part.span.next_position
            yield part

    def filter_undelivered(self, parts: Iterable[OutputPart]) -> Iterator[OutputPart]:
        """Yield the parts of the complete result that :meth:`add` has not yielded."""
        return (
            part for part in parts if part.span is None or part.span.place not in self._delivered
        )
