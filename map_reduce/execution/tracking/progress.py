"""Tracks an attempt's progress, so that other threads of the process can read it.

User functions are called by C code (``map(function, keys, values)``), which takes the records from
a list iterator. Such an iterator knows how many items remain (``__length_hint__``). So any thread
can determine the current record at any time, and the loop itself does not have to count.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextvars import ContextVar
from operator import length_hint
from pathlib import Path
from queue import SimpleQueue
from traceback import walk_stack
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from map_reduce.counters import Origin, OriginSource
from map_reduce.execution.current_step import find_running_label
from map_reduce.execution.tracking.killed_children import KilledChildren
from map_reduce.execution.tracking.partition_window import SPLIT_REDUCE_S_MIN, PartitionWindow
from map_reduce.execution.tracking.work_stealing import FIRST_CHECK_S, RecordWindow
from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.tally import BadRecord, Failures
from map_reduce.messages.work import Rest
from map_reduce.system.files import delete_file

if TYPE_CHECKING:
    from map_reduce.execution.pipeline.step_meter import StepMeter
    from map_reduce.execution.tracking.early_results import EarlyResults

SPLIT_GAIN_MIN = 2
"""A reduce task is split only if its remaining time is this many times its elapsed time."""


RecordSource = tuple[str, str, int]
"""A record's location: its file path or "", a unit such as "line", and its number in that unit."""

CALL_NUMBER: ContextVar[int | None] = ContextVar("the number of a call", default=None)
"""Context variable with the number of the record that a concurrent call is processing."""


class BatchProgress(NamedTuple):
    """An attempt's position in the batch of records or keys that it is processing."""

    before: int
    """Number of records that were processed before this batch."""

    length: int
    rest: object
    """The batch's remaining records, as an iterator or another object with a length hint."""

    name: Callable[[int], str]
    """Returns a description of the record at a given zero-based position."""

    bytes_before: int
    """Input bytes read before this batch."""

    bytes_in: int
    """Input bytes read so far, including this batch."""

    since_s: float | None = None
    """Time at which reducing the batch's keys started, or None for a batch that is being mapped."""

    def position(self) -> int:
        """Return the zero-based position of the last record taken, or -1 if none was taken yet."""
        return self.length - length_hint(self.rest) - 1


_NO_BATCH = BatchProgress(0, 0, iter([]), lambda position: "", 0, 0)


class TraceRecord(Protocol):
    """Callback that saves the current record for crash reports, with the fields of a ``Suspect``.

    An empty phase means that the previous record has finished.
    """

    def __call__(
        self, phase: str, position: int, where: str, record: str, call: str = "", /
    ) -> None: ...


BATCH_PHASE = "batch"
"""The phase that :data:`TraceRecord` receives while a batched step runs.

The position is then the number, within the split, of the first record that can have contributed
items to the batch.
"""

READ_PHASE = "read"
"""The phase that :data:`TraceRecord` receives while a very long record is being read."""


def return_none() -> None:
    """Return None. Used as a no-op callback, and as the origin while no record is mapped."""


class ProgressTracker:
    """The state of a running attempt, which the watcher thread can read at any time.

    Attributes:
        note: if records are traced, called before each record is mapped and each key is reduced.
        window: the records to map. The watcher can release some of them to other workers.
        origin: returns the origin of the record that is being mapped, or None.
        locate: returns the location of the record that is being mapped.
        release_parts: ends a run of a ``Source``'s parts if it is slow, and returns its rest.
        part_offset: in such a run, the number of records that precede the current part.
        on_restart: called before the attempt repeats calls of the user's functions.
        on_partial_output: called after a partial output was passed to the node, with the next
            record's number.
        on_entry: receives the name and the file of each finished cache entry.
        open_journal: the file from which the node recovers the latest outcomes of calls, or a run's
            finished parts, if the process dies.
        allowance: the latest quota that the master has sent since the attempt's order, and the time
            at which it was received.
        call_status: returns the status of the attempt's calls, or None until they have started.
        request_cached_results: sends the node a request for cached call results.
        inbox: receives a call stream's items with their files, and in inline mode also its calls.
        reply_parts: receives the chunks of the node's reply to a request for cached call results.
        killed_children: requests second tries for calls whose child processes were killed.
        is_stopped: whether the process is cleaning up before it exits, so that no call may start.
        has_idle_slots: whether other slots could take over part of the attempt's work.
        is_preempted: whether another job needs the slot, so that records should be released.
        was_origin_queried: whether the job's functions have queried the origin of a record.
        labels_without_origin: the operations of a pipeline in which that query fails.
        partitions: the partitions of a reduce task. The watcher can release some of them.
        is_alive: whether the job's functions have shown any activity since the last report.
        failures: the records and keys that the attempt has skipped.
        steps: measures the steps, if the task belongs to a pipeline.
        early_results: results that the watcher can send early, if the records are an executor's
            calls.
    """

    # Attempts that map no records use this default window.
    window = RecordWindow()

    def __init__(self, note: TraceRecord | None = None) -> None:
        self.note = note
        self.origin: OriginSource = return_none
        self.locate: Callable[[], RecordSource] = lambda: ("", "", 0)
        self.release_parts: Callable[[float], Rest | None] = lambda now_s: None
        self.part_offset = 0
        self.on_restart: Callable[[], None] = return_none
        self.on_partial_output: Callable[[int], None] = lambda first: None
        self.on_entry: Callable[[str, Path], None] = lambda name, path: delete_file(path)
        self.open_journal: Path | None = None
        self.allowance: tuple[Allowance, float] | None = None
        self.call_status: Callable[[], CallStatus | None] = return_none
        self.request_cached_results: Callable[[bytes], None] = lambda request: None
        self.inbox: SimpleQueue[Any] = SimpleQueue()
        self.reply_parts: SimpleQueue[bytes] = SimpleQueue()
        self.killed_children = KilledChildren()
        self.is_stopped = False
        self.has_idle_slots = False
        self.is_preempted = False
        self.was_origin_queried = False
        self.labels_without_origin: set[int] = set()
        self.partitions = PartitionWindow([], 0)
        self.is_alive = False
        self.failures = Failures()
        # The failures in the partial outputs that are already complete.
        self._earlier_failures = Failures()
        self.steps: StepMeter | None = None
        self.early_results: EarlyResults | None = None
        # The numbers of records and input bytes in the earlier partial outputs.
        self._earlier = 0, 0
        self._batch = _NO_BATCH
        self._start_s = time.monotonic()
        self._has_proposed_split = False

    def enter(self, batch: BatchProgress) -> None:
        """Make ``batch`` the current batch."""
        self._batch = batch

    def record_skipped(self, count: int, bad: BadRecord) -> None:
        """Record that ``bad`` was skipped. ``count`` is the current partial output's skip count."""
        self.failures = self._earlier_failures + Failures(count, self.failures.first or bad.line)

    def start_partial_output(self, records: int, bytes_in: int) -> None:
        """Start a new partial output. The arguments are the totals of all earlier outputs."""
        self._earlier_failures = self.failures
        self._batch = _NO_BATCH
        self._earlier = (records, bytes_in)

    def update_quota(self, allowance: Allowance) -> None:
        """Accept a new or renewed quota, unless a newer version has already been received."""
        if self.allowance is None or allowance.version >= self.allowance[0].version:
            self.allowance = allowance, time.monotonic()

    def query_origin(self) -> Origin | None:
        """Return the current record's origin, and record that user code has queried it."""
        self.was_origin_queried = True
        if self.labels_without_origin:
            frames = (frame for frame, _ in walk_stack(sys._getframe()))
            if find_running_label(frames) in self.labels_without_origin:
                return None
        return self.origin()

    def find_item_number(self) -> int | None:
        """Return the number of the caller's item in its split or loop, or None if unknown.

        Unlike an origin, the number differs between the items that ``flat_map`` produces from one
        record.
        """
        number = CALL_NUMBER.get()
        if number is None and self.origin is not return_none and self.window.is_mapping:
            return self.window.record_number()
        return number

    def query_location(self) -> RecordSource:
        """Return the current record's location, and record that user code has queried it."""
        self.was_origin_queried = True
        return self.locate()

    def share(self, now_s: float) -> Rest | None:
        """Propose, at most once, to restart a slow reduce task as several tasks.

        The remaining keys must take much longer than the work that a restart would discard. Returns
        the proposal, or None.
        """
        batch = self._batch
        if batch.since_s is None or self._has_proposed_split or self.partitions.is_divisible:
            return None
        started = batch.position() + 1
        spent_s = now_s - max(batch.since_s, self.window.paused_until_s)
        if not started or spent_s < FIRST_CHECK_S:
            return None
        left_s = spent_s / started * (batch.length - started + self.partitions.left)
        if left_s < max(SPLIT_REDUCE_S_MIN, SPLIT_GAIN_MIN * (now_s - self._start_s)):
            return None
        self._has_proposed_split = True
        return Rest(0, 0, 0, spent_s / started, 0.0)

    @property
    def records(self) -> int:
        """Number of records, or keys in a reduce task, whose processing has started."""
        batch = self._batch
        return self._earlier[0] + batch.before + batch.position() + 1

    @property
    def batch_length(self) -> int:
        """Number of records, or keys in a reduce task, in the current batch."""
        return self._batch.length

    @property
    def bytes_in(self) -> int:
        """Estimated input bytes consumed, assuming that a batch's records are equally large."""
        batch = self._batch
        earlier = self._earlier[1]
        if not batch.length:
            return earlier + batch.bytes_in
        fraction = (batch.position() + 1) / batch.length
        return earlier + batch.bytes_before + int(fraction * (batch.bytes_in - batch.bytes_before))

    @property
    def current(self) -> str:
        """A description of the current record or key, or "" if there is none.

        Examples are "line 17 of a.txt", "item 3" and "key 'x'".
        """
        batch = self._batch
        position = batch.position()
        return batch.name(position) if position >= 0 else ""
