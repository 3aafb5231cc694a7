"""Reads a run of consecutive parts as one stream of records (``scheduling/jobs/part_runs.py``).

The attempt numbers the records through all parts, but origins and errors count within each part.
The run ends early after a part that is slow, whose items cannot be watched (``run_watch.py``), or
that ends a saved file (``outputs/part_size.py``). The master then gives each remaining part its own
task.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

from msgspec.structs import replace

from map_reduce.counters import Origin, has_counts
from map_reduce.execution.batches import Batch
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.skipping.policy import BadRecordFilter
from map_reduce.execution.sources.copies import RecordPickler
from map_reduce.execution.sources.live_records import RecordStream
from map_reduce.execution.sources.reading import PartRecords
from map_reduce.execution.sources.run_watch import RunWatch
from map_reduce.execution.sources.spool import Spooler
from map_reduce.execution.sources.spool_obstacles import SpoolObstacles
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.tracking.work_stealing import STUCK_S
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.local_files import SPOOL_FILE
from map_reduce.messages.splits import SourcePart, SplitGroup
from map_reduce.messages.work import MapOutput, Rest
from map_reduce.util.job_local import is_in_script

PART_S_MAX = 0.005
"""Average time per part above which a task for each part costs little in comparison."""


class PartRunReader:
    """Reads a run for an attempt of a pipeline. It has the same role as ``PartReader``.

    Args:
        output: the attempt's output file, next to which the spool is created.
    """

    def __init__(
        self,
        split: SplitGroup,
        output: Path,
        tracker: ProgressTracker,
        functions: LoadedFunctions,
    ) -> None:
        assert isinstance(functions.held_items, RunWatch)
        self.split = split
        self._parts = cast("tuple[SourcePart, ...]", split.splits)
        self._tracker = tracker
        self._functions = functions
        self._part_size = functions.part_size
        self._stream = RecordStream(self._open_at, self._find_origin)
        self._watch = functions.held_items
        self._watch.get_record = lambda: self._stream.current
        self._watch.copy = RecordPickler().copy
        self._spool_path = output.with_name(f"{output.name}.{SPOOL_FILE}")
        self._records: PartRecords | None = None
        self._spooler: Spooler | None = None
        # The current part's name, and the number of the records in the earlier parts.
        self._name = ""
        self._offset = 0
        # The lock guards the next three attributes, which the watcher thread uses too.
        self._lock = threading.Lock()
        self._started = 0
        self._end = len(self._parts)
        self._deadline_s = math.inf
        tracker.release_parts = self._release_if_slow

    def start_pass(self, bad_records: BadRecordFilter | None) -> Iterator[Batch]:
        """Return the batches for a pass, which starts at the first part."""
        assert bad_records is None
        if self._spooler is not None:
            self._spooler.take_back()
        self._tracker.window.reserve_records_before(math.inf)
        return self._stream.as_batches(self._parts[0].name)

    def reread(self) -> Iterator[Batch]:
        raise AssertionError("a job that skips bad records has no runs")

    def complete(self, output: MapOutput) -> MapOutput:
        """Add the number of parts that an output covers, and pass any spool to the node."""
        size_bytes = sum(part.size_bytes for part in self._parts[: self._end])
        counts = replace(output.counts, bytes_in=size_bytes)
        spool = None if self._spooler is None else self._spooler.hand_over()
        return replace(output, counts=counts, spool=spool, parts=self._end)

    def close(self) -> None:
        with self._lock:
            self._deadline_s = math.inf
        if self._records is not None:
            self._records.close()
        if self._spooler is not None:
            self._spooler.discard()

    def _find_origin(self, number: int) -> Origin:
        return Origin(self._name, max(0, number - self._offset))

    def _release_if_slow(self, now_s: float) -> Rest | None:
        """End the run after the current part if it is behind schedule, and return the rest."""
        with self._lock:
            if now_s < self._deadline_s or self._started >= self._end:
                return None
            end, self._end = self._end, self._started
            return Rest(self._started, end, kept_bytes=0, record_s=PART_S_MAX, read_s=0.0)

    def _start_part(self, index: int) -> bool:
        """Return whether a part still belongs to the run. If so, it can no longer be released."""
        with self._lock:
            if index >= self._end:
                return False
            self._started = max(self._started, index + 1)
            self._deadline_s = min(self._deadline_s + PART_S_MAX, time.monotonic() + STUCK_S)
            return True

    def _open_at(self, first: int) -> Iterator[Any]:
        assert not first
        if self._records is not None:
            self._records.close()
        return self._read_parts()

    def _read_parts(self) -> Iterator[Any]:
        for index, part in enumerate(self._parts):
            if not self._start_part(index):
                break
            try:
                yield from self._open_part(part)
            except UserCodeFailure:
                if not (index and self._can_release_failed_part()):
                    raise
                # The part's own task tries it again, and reports the failure if it recurs.
                with self._lock:
                    self._end = index
                break
            # Check after 2, 4, 8, … parts too, so that a failure repeats only a few of them.
            if (index + 1).bit_count() == 1:
                self._check_earlier_items()
            self._watch.finish_part()
            ends_file = self._part_size is not None and self._part_size.is_large
            # Spooled records come after this output, and so must all later parts.
            has_spool = self._tracker.window.rest is not None
            if ends_file or has_spool or self._watch.has_unwatched_items:
                with self._lock:
                    self._end = index + 1
        self._check_earlier_items()

    def _can_release_failed_part(self) -> bool:
        """Return whether the output can be kept, because the current part has added nothing."""
        has_records = self._stream.number > self._offset
        # Inline mode never retries, and the failed call could have changed a counter.
        return not (has_records or is_in_script() or has_counts())

    def _check_earlier_items(self) -> None:
        if self._watch.has_changed_items():
            raise RuntimeError(
                f"the items of an earlier part have changed by the end of {self._name}, so each "
                "part is read by its own task"
            )

    def _open_part(self, part: SourcePart) -> Iterator[Any]:
        self._tracker.is_alive = True
        self._name = part.name
        self._offset = self._stream.number
        self._watch.start_part()
        if self._part_size is not None:
            self._part_size.start_part()
        self._records = PartRecords(part, None, self._functions, self._tracker)
        self._spooler = Spooler(
            part.name,
            self._spool_path,
            self._tracker,
            is_urgent=False,
            find_obstacle=SpoolObstacles(lambda: self._watch.constants).find,
            offset=self._offset,
        )
        return self._spooler.watch(self._watch.watch_records(self._records.open_at(0)), 0)
