"""Tracks how far an attempt is, for other threads of its process.

User functions are called by C code (``map(function, keys, values)``) that takes the records from
a list iterator. Python's iterators know how many items are left (``__length_hint__``). So any
thread can find out at any time which record is being processed, and the loop itself does not
count.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextvars import ContextVar
from operator import length_hint
from pathlib import Path
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.counters import Origin, OriginSource
from map_reduce.execution.reduce.partition_window import SPLIT_REDUCE_S_MIN, PartitionWindow
from map_reduce.execution.work_stealing import FIRST_CHECK_S, RecordWindow
from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.tally import BadRecord, Failures
from map_reduce.messages.work import Rest
from map_reduce.system.files import delete_file

if TYPE_CHECKING:
    from map_reduce.execution.loops.early_results import EarlyResults
    from map_reduce.execution.pipeline.step_meter import StepMeter

SPLIT_GAIN_MIN = 2
"""The remaining keys must take at least this multiple of the time that the attempt has run."""


RecordPlace = tuple[str, str, int]
"""Where a record comes from: its file or "", the unit there, such as "line", and its number."""

CALL_NUMBER: ContextVar[int | None] = ContextVar("the number of a call", default=None)
"""Set in the context of each call that can run beside others."""


class BatchProgress(NamedTuple):
    """The position in the batch of records or keys that is being processed."""

    before: int
    """How many records were done before this batch."""

    length: int
    rest: object
    """The records that have not been taken yet, such as a list iterator, which knows its length."""

    name: Callable[[int], str]
    """Describes a record by its position, counted from 0."""

    bytes_before: int
    """Input bytes read before this batch."""

    bytes_in: int
    """Input bytes read so far, including this batch."""

    since_s: float | None = None
    """Since when its keys are reduced; None if it is mapped."""

    def position(self) -> int:
        """The position of the last record taken, counted from 0; -1 if there is none."""
        return self.length - length_hint(self.rest) - 1


_NO_BATCH = BatchProgress(0, 0, iter([]), lambda position: "", 0, 0)

TraceRecord = Callable[[str, int, str, str], None]
"""``note(phase, position, where, record)``: a record begins; phase "": the last one has ended."""

BATCH_PHASE = "batch"
"""The phase of a note that says that a batch runs. Its position is the number, in the split, of the
first record that can have items in it."""


def return_none() -> None:
    """Return None: the origin if no record is being mapped, and a callback that does nothing."""


class ProgressTracker:
    """An attempt's state, which a watcher thread can read at any time.

    Attributes:
        note: if records are traced, called before each record is mapped and each key reduced.
        window: the records to map; the watcher can give some back.
        origin: the origin of the record that is being mapped, or None.
        locate: returns the place of that record, in a map task.
        on_restart: called before the attempt repeats calls of the user's functions.
        on_piece: called with the first record of each piece that follows one that was handed over.
        on_entry: takes the name and the file of a finished entry for the cache.
        open_journal: the file from which the node takes the last outcomes of calls, if it ends the
            process.
        allowance: the latest one that the master has sent after the attempt's order.
        call_status: returns the status of the attempt's calls; None until they have begun.
        ask_for_answers: sends the node a lookup of stored answers.
        inbox: gets the items of a lane with their files; in the script, also its calls.
        reply_parts: gets the parts of the reply to a lookup.
        is_stopped: whether the process only cleans up before its end, so no call may begin.
        has_idle_slots: whether other slots could take over some of its work.
        is_preempted: whether another job needs the slot, so that records are to be given back.
        has_told_origin: whether the job's functions have asked where a record comes from.
        partitions: those that a reduce task has; the watcher can give some back.
        is_alive: whether the job's functions have given a sign of life since the last report.
        failures: the records and keys that it has skipped.
        steps: measures the steps, if the task is one of a pipeline.
        early_results: those that the watcher can send, if the records are an executor's calls.
    """

    window = RecordWindow()  # for attempts that map nothing

    def __init__(self, note: TraceRecord | None = None) -> None:
        self.note = note
        self.origin: OriginSource = return_none
        self.locate: Callable[[], RecordPlace] = lambda: ("", "", 0)
        self.on_restart: Callable[[], None] = return_none
        self.on_piece: Callable[[int], None] = lambda first: None
        self.on_entry: Callable[[str, Path], None] = lambda name, path: delete_file(path)
        self.open_journal: Path | None = None
        self.allowance: tuple[Allowance, float] | None = None  # with the time of its arrival
        self.call_status: Callable[[], CallStatus | None] = return_none
        self.ask_for_answers: Callable[[bytes], None] = lambda request: None
        self.inbox: SimpleQueue[Any] = SimpleQueue()
        self.reply_parts: SimpleQueue[bytes] = SimpleQueue()
        self.is_stopped = False
        self.has_idle_slots = False
        self.is_preempted = False
        self.has_told_origin = False
        self.partitions = PartitionWindow([], 0)
        self.is_alive = False
        self.failures = Failures()
        self._earlier_failures = Failures()  # those of the pieces that have ended
        self.steps: StepMeter | None = None
        self.early_results: EarlyResults | None = None
        self._earlier = 0, 0  # the records and bytes of the attempt's earlier pieces
        self._batch = _NO_BATCH
        self._start_s = time.monotonic()
        self._has_proposed_split = False

    def enter(self, batch: BatchProgress) -> None:
        """Start a new batch."""
        self._batch = batch

    def note_skipped(self, count: int, bad: BadRecord) -> None:
        """Note that the current piece has skipped so many records and keys, this one last."""
        self.failures = self._earlier_failures + Failures(count, self.failures.first or bad.line)

    def begin_piece(self, records: int, bytes_in: int) -> None:
        """Count the following batches in addition to ``records`` and ``bytes_in``."""
        self._earlier_failures = self.failures
        self._batch = _NO_BATCH
        self._earlier = (records, bytes_in)

    def allow(self, allowance: Allowance) -> None:
        """Take a new or renewed allowance, unless a later one has come already."""
        if self.allowance is None or allowance.version >= self.allowance[0].version:
            self.allowance = allowance, time.monotonic()

    def tell_origin(self) -> Origin | None:
        """Return :attr:`origin` to the job's functions."""
        self.has_told_origin = True
        return self.origin()

    def find_item_number(self) -> int | None:
        """Return the number of the caller's item in its split or its loop, if that is known.
        Unlike an origin, it differs between the items that a ``flat_map`` has made of one."""
        number = CALL_NUMBER.get()
        if number is None and self.origin is not return_none and self.window.is_mapping:
            return self.window.record_number()
        return number

    def tell_place(self) -> RecordPlace:
        """Return :attr:`locate` to the job's functions."""
        self.has_told_origin = True
        return self.locate()

    def share(self, now_s: float) -> Rest | None:
        """Report once that keys are so slow that the reduce should start over with several tasks.

        It must take far longer than the time that this would lose.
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
        """How many records, or keys of a reduce, have been started."""
        batch = self._batch
        return self._earlier[0] + batch.before + batch.position() + 1

    @property
    def bytes_in(self) -> int:
        """About how many input bytes were started. Records of a batch count as equally long."""
        batch = self._batch
        earlier = self._earlier[1]
        if not batch.length:
            return earlier + batch.bytes_in
        share = (batch.position() + 1) / batch.length
        return earlier + batch.bytes_before + int(share * (batch.bytes_in - batch.bytes_before))

    @property
    def current(self) -> str:
        """The current place, for users: "line 17 of /data/a.txt", "item 3", "key 'x'", or ""."""
        batch = self._batch
        position = batch.position()
        return batch.name(position) if position >= 0 else ""
