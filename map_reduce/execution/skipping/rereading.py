"""Rereads individual records of a split, because the user's functions may have mutated them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from map_reduce.execution.batches import Batch
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.shuffle.memory import BatchSizer
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.tracking.work_stealing import RecordWindow
from map_reduce.messages.splits import Split
from map_reduce.plan.labels import StepLabel


class Rereader:
    """A second reader for a split. If records are requested in order, it reads the split only once.

    Args:
        read: returns the batches of the split, with all columns.
        sizer: provides the maximum number of records that a cursor yields at a time.
    """

    def __init__(
        self,
        split: Split,
        read: Callable[[], Iterator[Batch]],
        tracker: ProgressTracker,
        step: StepLabel | None,
        sizer: BatchSizer,
    ) -> None:
        # Imported lazily, because it loads the file readers.
        from map_reduce.execution.inputs.resuming_reader import ResumingReader

        self._split = split
        self._tracker = tracker
        self._step = step
        self._sizer = sizer
        self._read = partial(ResumingReader().read, mode=None, open_batches=read)

    def read(
        self, first: int, last: int
    ) -> tuple[SplitCursor, Iterator[tuple[Iterator[Any], Iterator[Any]]]]:
        """Return a cursor for the records first … last - 1, and their keys and values."""
        own = ProgressTracker()
        own.window = RecordWindow(first, last)
        cursor = SplitCursor(self._split, self._read_up_to(first, last), own, None, self._step)
        return cursor, cursor.read(self._sizer)

    def _read_up_to(self, first: int, last: int) -> Iterator[Batch]:
        """Yield input batches, and stop after the batch that contains record ``last - 1``.

        Reading no further allows the next read to use the rest of that batch.
        """
        records = 0
        for batch in self._read(first):
            self._tracker.is_alive = True
            yield batch
            records += len(batch.values)
            if records >= last:
                return
