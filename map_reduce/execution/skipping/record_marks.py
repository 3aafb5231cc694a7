"""Remembers which record each item of a batch has come from."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate
from typing import Any


class RecordMarks:
    """Maps offsets in the stream of the head's items to record numbers.

    Args:
        count_rows: as in ``Batcher``. Each row of a frame has its own offset.

    Attributes:
        end: the number of items that :meth:`add` has received.
    """

    def __init__(self, count_rows: Callable[[Any], int] | None) -> None:
        self.end = 0
        self._count_rows = count_rows
        # The record that starts at each offset. A record without items is overwritten.
        self._numbers: dict[int, int] = {}

    def track(
        self, inputs: Iterable[Any], items: list[Any], numbers: Iterator[int]
    ) -> Iterator[Any]:
        """Yield the head's inputs, and mark where each starts in ``items``, the head's buffer."""
        marks = self._numbers
        for given, number in zip(inputs, numbers, strict=False):
            marks[self.end + len(items)] = number
            yield given

    def add(self, items: list[Any]) -> None:
        """Advance past the items that the head has emitted from its buffer."""
        start = self.end
        self.end += len(items) if self._count_rows is None else sum(map(self._count_rows, items))
        if self._count_rows is not None and self.end != start + len(items):
            rows = [*accumulate(map(self._count_rows, items), initial=start)]
            moved = [(at, self._numbers.pop(at)) for at in [*self._numbers] if at >= start]
            self._numbers.update((rows[at - start], number) for at, number in moved)

    def find(self, offset: int) -> int:
        """Return the number of the record that has produced the item at an offset."""
        starts = [*self._numbers]
        return self._numbers[starts[bisect_right(starts, offset) - 1]]

    def is_record_start(self, offset: int) -> bool:
        return offset in self._numbers

    def forget_before(self, offset: int) -> None:
        """Forget the records whose items end before an offset. No head must be running."""
        starts = [*self._numbers]
        kept = starts[max(0, bisect_right(starts, offset) - 1) :]
        self._numbers = {start: self._numbers[start] for start in kept}
