"""Defines what passes between the reduce loop and its mergers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.execution.reduce.output_writer import ResultWriter
from map_reduce.execution.reduce.totals import PartitionTotals
from map_reduce.execution.shuffle.memory import SpillGauge
from map_reduce.execution.shuffle.segments import Segment

Segments = Iterator[tuple[int, Segment]]
"""The segments of a partition in the order of splits, each with its size in bytes."""


class KeyBatch(NamedTuple):
    """Keys that are ready for reduce.

    Attributes:
        lists: all values of each key. The reduce loop empties this list, to free them early.
        start, end: the share of the partition that is done before and after these keys, 0 to 1.
    """

    keys: list[Any]
    lists: list[list[Any]]
    start: float = 0.0
    end: float = 1.0


class SumBatch(NamedTuple):
    """Sums that are the results of their keys, so that reduce need not be called."""

    totals: PartitionTotals


class MergeContext(NamedTuple):
    """What the mergers of one reduce task share.

    Attributes:
        folder: the folder for data that does not fit in memory.
        sorts: whether keys must come in order.
        may_add: returns whether the ints of the current partition may be added up; None if the job
            does not add.
        sums_are_results: whether reduce returns a key's sum unchanged.
        count_spill: called with the number of bytes that a merger has written to disk.
    """

    gauge: SpillGauge
    folder: Path
    results: ResultWriter
    sorts: bool
    may_add: Callable[[], bool] | None
    sums_are_results: bool
    count_spill: Callable[[int], None]

    def is_memory_short(self, new_bytes: int) -> bool:
        """Return whether memory is short after a segment was read, even without the results that
        are not written yet."""
        if not self.gauge.is_over_after(new_bytes):
            return False
        if self.results.is_empty:
            return True
        self.results.flush()
        return not self.gauge.has_room_again()


def drain(segments: list[tuple[int, Segment]]) -> Segments:
    """Yield the segments of a list, and remove each from it, so that its memory can be freed."""
    segments.reverse()
    while segments:
        yield segments.pop()
