"""Follows the parts of a job that become ready while it runs, and puts them in order."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from map_reduce.messages import JobStatus, OutputPart, StreamPosition


def take_ready(
    status: JobStatus, position: StreamPosition
) -> tuple[StreamPosition, tuple[OutputPart, ...]]:
    """Return the position after the status's ready parts, and these parts."""
    if status.epoch < position.epoch:  # a master that does not know yet of its successor
        return position, ()
    before = position.parts if status.epoch == position.epoch else 0
    return StreamPosition(status.epoch, before + len(status.ready)), status.ready


class PartOrder:
    """Hands each part of a result out once, although a new master lists all of them again.

    Args:
        ordered: whether a part waits for those before it.
    """

    def __init__(self, *, ordered: bool) -> None:
        self._ordered = ordered
        self._handed: set[tuple[int, int]] = set()
        self._waiting: dict[tuple[int, int], OutputPart] = {}
        self._next = 0, 0

    def add(self, parts: Iterable[OutputPart]) -> Iterator[OutputPart]:
        """Take ready parts, and yield those whose turn has come."""
        for part in parts:
            if part.span is not None and part.span.place not in self._handed:
                self._waiting[part.span.place] = part
        while self._waiting and (self._next in self._waiting or not self._ordered):
            part = self._waiting.pop(self._next if self._ordered else next(iter(self._waiting)))
            assert part.span is not None
            self._handed.add(part.span.place)
            self._next = part.span.next_place
            yield part

    def rest_of(self, parts: Iterable[OutputPart]) -> Iterator[OutputPart]:
        """Yield those of all parts of the result that were not handed out."""
        return (part for part in parts if part.span is None or part.span.place not in self._handed)
