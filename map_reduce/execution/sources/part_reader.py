"""Provides the records of one part to all passes and partial outputs of an attempt."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from map_reduce.counters import TaskFunction
from map_reduce.execution.batches import Batch
from map_reduce.execution.operations.held_records import HeldItemWatch
from map_reduce.execution.skipping.policy import BadRecordFilter
from map_reduce.execution.sources.copies import RecordPickler
from map_reduce.execution.sources.history import RecordHistory
from map_reduce.execution.sources.live_records import RecordStream
from map_reduce.execution.sources.reading import PartRecords
from map_reduce.execution.sources.spool import Spooler
from map_reduce.execution.sources.spool_obstacles import SpoolObstacles
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.local_files import SPOOL_FILE
from map_reduce.messages.splits import SourcePart
from map_reduce.messages.work import MapOutput, StartAttempt, WorkerChoice


class PartReader:
    """Reads a part for an attempt.

    Args:
        block: the file that contains the pickled part, if the part is a block.
        output: the attempt's output file, next to which temporary files are created.
    """

    def __init__(
        self,
        order: StartAttempt,
        split: SourcePart,
        block: Path | None,
        output: Path,
        tracker: ProgressTracker,
        functions: LoadedFunctions,
    ) -> None:
        self.split = split
        self._tracker = tracker
        self._stream = RecordStream(self._open_at)
        self._has_steps = functions.held_items is not None
        self._watch = functions.held_items or HeldItemWatch()
        self._watch.get_record = lambda: self._stream.current
        self._watch.copy = RecordPickler().copy
        self._records = PartRecords(split, block, functions, tracker)
        self._second_read = PartRecords(split, block, functions, tracker)
        self._second_read.is_bad = lambda failure: True

        self._history: RecordHistory | None = None
        if order.skipping is not None:
            # Without batches, only the current record is ever mapped again.
            folder = output.parent if functions.has_batches else None
            self._history = RecordHistory(folder, self._second_read.read_at)
            self._records.crashes = self._second_read.crashes = {
                suspect.position: suspect.bad.error
                for suspect in order.skipping.known
                if suspect.phase == "map" and not (suspect.bad.record or suspect.call)
            }

        # Attempts skip and hand over records by their numbers, which are stable only in a spool.
        is_searching = order.skipping is not None and order.careful
        is_urgent = is_searching or order.worker is WorkerChoice.NEW
        path = output.with_name(f"{output.name}.{SPOOL_FILE}")
        obstacles = SpoolObstacles(lambda: self._watch.constants)
        self._spooler = Spooler(
            split.name, path, tracker, is_urgent=is_urgent, find_obstacle=obstacles.find
        )
        self._can_spool = getattr(order.work, "last", None) is None

    def start_pass(self, bad_records: BadRecordFilter | None) -> Iterator[Batch]:
        """Return the batches for a pass. ``read`` continues if the last pass has ended there."""
        if bad_records is not None:
            self._records.is_bad = partial(bad_records.is_bad_part, self.split.name)
        self._spooler.take_back()
        # Another task cannot resume the read, so records are released only through the spool.
        self._tracker.window.reserve_records_before(math.inf)
        return self._stream.as_batches(self.split.name)

    def wrap_map(self, function: TaskFunction) -> TaskFunction:
        """Return the function unchanged. Only a run of parts has to see the pairs."""
        return function

    def reread(self) -> Iterator[Batch]:
        """Return the records that were mapped so far, as they were before the steps saw them."""
        assert self._history is not None
        return RecordStream(self._history.replay).as_batches(self.split.name)

    def complete(self, output: MapOutput) -> MapOutput:
        """Pass any spool to the node, and add its description to the attempt's output."""
        return replace(output, spool=self._spooler.hand_over())

    def close(self) -> None:
        self._records.close()
        self._second_read.close()
        self._spooler.discard()
        if self._history is not None:
            self._history.close()

    def _open_at(self, first: int) -> Iterator[Any]:
        records = self._watch.watch_records(self._records.open_at(first))
        # A job's map function can emit any part of its record, so it counts as a holder.
        if not self._has_steps:
            records = (self._watch.protect(record, record) for record in records)
        if self._can_spool:
            records = self._spooler.watch(records, first)
        return records if self._history is None else self._history.record(records, first)


def read_for_probe(
    split: SourcePart, block: Path | None, functions: LoadedFunctions, tracker: ProgressTracker
) -> Iterator[Batch]:
    """Return the batches of a part, in which an error of ``read`` is a bad record."""
    records = PartRecords(split, block, functions, tracker)
    records.is_bad = lambda failure: True
    return RecordStream(records.open_at).as_batches(split.name)
