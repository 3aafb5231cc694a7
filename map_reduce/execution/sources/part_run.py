"""Reads a run of consecutive parts as one stream of records (``scheduling/jobs/part_runs.py``).

The attempt numbers the records through all parts, but origins and errors count within each part.
The run ends early after a part that is slow, whose pairs cannot be recorded (``run_watch.py``), or
that ends a saved file (``outputs/part_size.py``). The master then gives each remaining part its own
task. If the attempt fails, the finished parts are replayed (``run_journal.py``).
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any, cast

from msgspec.structs import replace

from map_reduce.counters import Origin, TaskFunction
from map_reduce.execution.batches import Batch
from map_reduce.execution.skipping.policy import BadRecordFilter
from map_reduce.execution.sources.copies import RecordPickler
from map_reduce.execution.sources.live_records import RecordStream
from map_reduce.execution.sources.reading import PartRecords
from map_reduce.execution.sources.run_journal import FinishedPart, RunJournalWriter
from map_reduce.execution.sources.run_watch import RunWatch
from map_reduce.execution.sources.spool import Spooler
from map_reduce.execution.sources.spool_obstacles import SpoolObstacles
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.tracking.work_stealing import STUCK_S
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.local_files import SPOOL_FILE
from map_reduce.messages.splits import SourcePart, SplitGroup
from map_reduce.messages.work import MapOutput, Rest
from map_reduce.util.user_warnings import get_collected_warnings

PART_S_MAX = 0.005
"""Average time per part above which a task for each part costs little in comparison."""


class PartRunReader:
    """Reads a run for an attempt of a pipeline. It has the same role as ``PartReader``.

    Args:
        output: the attempt's output file, next to which the spool is created.
        counters: the attempt's counters.
    """

    def __init__(
        self,
        split: SplitGroup,
        output: Path,
        tracker: ProgressTracker,
        functions: LoadedFunctions,
        counters: dict[str, int],
    ) -> None:
        assert functions.held_items is not None
        assert functions.converters is not None
        self.split = split
        self._parts = cast("tuple[SourcePart, ...]", split.splits)
        self._tracker = tracker
        self._functions = functions
        self._part_size = functions.part_size
        self._stream = RecordStream(self._open_at, self._find_origin)
        self._held_items = functions.held_items
        self._held_items.get_record = lambda: self._stream.current
        self._held_items.copy = RecordPickler().copy
        self._watch = RunWatch(
            (*functions.converters.values(),), self._held_items.is_known_to_steps
        )
        self._journal = RunJournalWriter(tracker)
        self._counters = counters
        self._known_warnings = 0
        self._spool_path = output.with_name(f"{output.name}.{SPOOL_FILE}")
        self._records: PartRecords | None = None
        self._spooler: Spooler | None = None
        self._name = ""  # of the current part
        # The lock guards the next three attributes, which the watcher thread uses too.
        self._lock = threading.Lock()
        self._started = 0
        self._end = len(self._parts)
        self._deadline_s = math.inf
        tracker.release_parts = self._release_if_slow

    def start_pass(self, bad_records: BadRecordFilter | None) -> Iterator[Batch]:
        """Return the batches for the attempt's only pass."""
        assert bad_records is None
        self._tracker.window.reserve_records_before(math.inf)
        return self._stream.as_batches(self._parts[0].name)

    def wrap_map(self, function: TaskFunction) -> TaskFunction:
        """Return a variant of the pass's map function whose pairs are recorded."""
        stream = function.stream or (
            lambda keys, records: chain.from_iterable(map(function.call, keys, records))
        )
        return function._replace(
            stream=lambda keys, records: self._watch.watch(stream(keys, records))
        )

    def reread(self) -> Iterator[Batch]:
        raise AssertionError("a job that skips bad records has no runs")

    def complete(self, output: MapOutput) -> MapOutput:
        """Add the number of parts that an output covers, and pass any spool to the node."""
        self._journal.close(is_needed=False)
        size_bytes = sum(part.size_bytes for part in self._parts[: self._end])
        counts = replace(output.counts, bytes_in=size_bytes)
        spool = None if self._spooler is None else self._spooler.hand_over()
        return replace(output, counts=counts, spool=spool, parts=self._end)

    def close(self) -> None:
        with self._lock:
            self._deadline_s = math.inf
        self._journal.close(is_needed=True)
        if self._records is not None:
            self._records.close()
        if self._spooler is not None:
            self._spooler.discard()

    def _find_origin(self, number: int) -> Origin:
        return Origin(self._name, max(0, number - self._tracker.part_offset))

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
        return self._read_parts()

    def _read_parts(self) -> Iterator[Any]:
        self._start_part(0)
        for count, part in enumerate(self._parts, 1):
            yield from self._open_part(part)
            pairs = self._watch.finish_part(shares_objects=bool(self._held_items.constants))
            # Spooled records come after this output, and so must all later parts.
            is_spooled = self._tracker.window.rest is not None
            if pairs is None or is_spooled:
                break
            self._add_to_journal(pairs)
            ends_file = self._part_size is not None and self._part_size.is_large
            # Check after 2, 4, 8, … parts too, so that a run that must be replayed stays short.
            has_changed = count.bit_count() == 1 and self._watch.has_changed_pairs()
            if ends_file or has_changed or not self._start_part(count):
                break
        with self._lock:
            self._end = count
        has_changed = self._watch.has_changed_pairs()
        if has_changed and pairs is None and not is_spooled:
            pairs = self._watch.dump_last_part()
            if pairs is not None:
                self._add_to_journal(pairs)
        self._journal.add(None)
        if has_changed:
            problem = f"the items of an earlier part have changed by the end of {self._name}"
            raise RuntimeError(problem)

    def _add_to_journal(self, pairs: bytes) -> None:
        assert self._tracker.steps is not None
        warnings = get_collected_warnings()
        part = FinishedPart(
            self._stream.number - self._tracker.part_offset,
            pairs,
            0 if self._part_size is None else self._part_size.size_bytes,
            self._counters,
            self._tracker.steps.peek_counts(),
            warnings if len(warnings) > self._known_warnings else (),
        )
        self._known_warnings = len(warnings)
        self._journal.add(part)

    def _open_part(self, part: SourcePart) -> Iterator[Any]:
        self._tracker.is_alive = True
        self._name = part.name
        self._tracker.part_offset = self._stream.number
        self._held_items.start_part()
        if self._part_size is not None:
            self._part_size.start_part()
        self._records = PartRecords(part, None, self._functions, self._tracker)
        self._spooler = Spooler(
            part.name,
            self._spool_path,
            self._tracker,
            is_urgent=False,
            find_obstacle=SpoolObstacles(lambda: self._held_items.constants).find,
            offset=self._tracker.part_offset,
        )
        return self._spooler.watch(self._held_items.watch_records(self._records.open_at(0)), 0)
