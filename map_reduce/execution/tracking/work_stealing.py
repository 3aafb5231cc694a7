"""Lets a map task release its remaining records to other workers.

The mapping thread takes records from an iterator in C. The watcher thread can *release* the records
that have not started, if slots are idle, the records are slow (``scheduling/jobs/scheduler.py``),
or another job needs the slot (``workers/pool/fair_queue.py``). To do so, it drains the same
iterator with a single C call, which cannot be interrupted. This guarantees two invariants:

- Each record is taken by exactly one of the two threads.
- The released records are always the last ones.

The mapping thread then sees the end of its range and of its input. A lock guards all other shared
state, and is acquired per range of records, not per record.

If a step collects the records into batches, the window ends with a full batch instead. The mapping
thread then receives the drained records that complete the batch as its next range.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import length_hint
from typing import Any, NamedTuple

from map_reduce.execution.batches import Batch
from map_reduce.execution.shuffle.memory import BatchSizer
from map_reduce.execution.tracking.partition_window import ESTIMATE_AFTER_S, SPLIT_REDUCE_S_MIN
from map_reduce.messages.tally import Handover
from map_reduce.messages.work import SHARED_S_MIN, Rest

FIRST_CHECK_S = 0.02
"""Minimum time that an attempt must have spent mapping before its speed is evaluated."""

RATE_KNOWN_S = 0.1
"""Mapping time after which the rate of fast records is reliable enough to predict the rest."""

CLEARLY_LONG_S = 3 * SHARED_S_MIN
"""Predicted remaining time that justifies sharing even if the rate is still unreliable."""

STUCK_S = 0.1
"""Time after which the current record counts as slow, even if many fast records preceded it."""

HEAVY_RECORD_BATCH_S = 0.25
"""Minimum time for a record batch or frame to count as slow, since it holds thousands of rows."""

MERGEABLE_WAIT_S = 0.5
"""Time that a task of slow frames waits for a mergeable output, before it is divided."""

REST_S_MIN = 0.05
"""Minimum amount of remaining work that is worth releasing to another worker."""

FILLING_S_MAX = 2.0
"""Maximum time that an attempt spends on filling a batch instead of releasing records.

Slower records gain more from idle workers than from a full batch.
"""

CHEAP_READING_S = 1.0
"""Maximum reading time for which rereading a split is considered cheap.

If rereading is cheap, a preempted attempt always releases its remaining records. The next attempt
has to reread the split up to its first record. If that takes longer than both this limit and the
mapping so far, the preempted attempt continues instead.
"""


class _BatchPosition(NamedTuple):
    """The position of an input batch within its split.

    Attributes:
        number: the number of the batch's first record.
        buffered: the number of records that were read since ``bytes_in`` last increased.
    """

    number: int
    records: int
    bytes_before: int
    bytes_in: int
    buffered: int

    def bytes_at(self, index: int) -> int:
        """Estimate the split's byte offset of record ``index``, assuming equally large records."""
        size = self.bytes_in - self.bytes_before
        return self.bytes_before + size * index // max(1, self.records)


class RecordRange(NamedTuple):
    """A range of consecutive records to map.

    ``start`` and ``end`` are indexes into the input batch. ``batch`` contains the records between
    them, or a prefix of these records.
    """

    batch: Batch
    start: int
    end: int
    read: _BatchPosition

    @property
    def number(self) -> int:
        """The number of the range's first record within the split."""
        return self.read.number + self.start

    @property
    def stop(self) -> int:
        """The index into the input batch at which ``batch`` ends."""
        return self.start + len(self.batch.values)


class RemainingRecords:
    """The unmapped records of a range, including those that were released to other workers."""

    __slots__ = ("released", "values")

    def __init__(self, values: Iterator[Any]) -> None:
        self.values = values
        self.released = 0

    def __length_hint__(self) -> int:
        return self.released + length_hint(self.values)

    def drain(self) -> None:
        """Atomically release all remaining records.

        This takes a single C call. For the lazy rows of a table, the call creates no objects, so it
        cannot trigger a garbage collection.
        """
        drain = getattr(self.values, "drain", None)
        self.released += len(list(self.values)) if drain is None else drain()


NOTHING_LEFT = RemainingRecords(iter([]))


def should_release(
    spent_s: float, started: int, left: float, patience_s: float, current_record_s: float = 0.0
) -> bool:
    """Return whether an attempt's records are so slow that it should release the remaining ones.

    Args:
        spent_s: the time since the first record started.
        started: the number of records that have started.
        left: the estimated number of remaining records.
        patience_s: the time above which a record is slow. Infinite if no record may be released.
        current_record_s: the time since the current record started.
    """
    if not started or not left or spent_s < FIRST_CHECK_S:
        return False
    record_s = spent_s / started
    if current_record_s >= STUCK_S:
        record_s = max(record_s, current_record_s)
    return record_s > patience_s and left * record_s >= REST_S_MIN


def is_worth_sharing(spent_s: float, started: int, left: float, reading_s: float) -> bool:
    """Return whether idle slots should take over the records that an attempt has not started.

    Each slot has to repeat the reading so far, which took ``reading_s``. So work that is mostly
    reading gains nothing, and half of the remaining work must take longer than the reading.
    :func:`should_release` describes the other arguments.
    """
    if not started or spent_s < max(FIRST_CHECK_S, reading_s):
        return False
    left_s_min = SHARED_S_MIN if spent_s >= RATE_KNOWN_S else CLEARLY_LONG_S
    return left * spent_s / started >= left_s_min + 2 * reading_s


def _is_record_batch(batch: Batch) -> bool:
    values = batch.values
    return type(values) is list and len(values) == 1 and type(values[0]).__name__ == "RecordBatch"


class RecordWindow:
    """The range of a split's records that an attempt maps, which shrinks if records are released.

    The range is ``first`` … ``last - 1``, or up to the end of the split if ``last`` is None.

    The watcher thread calls :meth:`end_partial_output_if_due`, and the mapping thread calls all
    other methods. Both can call :meth:`release`.

    Args:
        patience_s: the average time per record above which the remaining records are released.
        size_bytes: the size of the split.

    Attributes:
        rest: the records that were released, if any.
        released_from: the first record that was released before it started, or 0.
        seek_s: the time spent on reading the split up to the first record.
        batch_records: the number of records that fill a batch of the task's steps.
        has_write_batches: whether only a ``write`` has batches, so that they can end anywhere.
        has_frames: whether each record is a frame of rows.
        resumes_groups: whether the records can be deferred groups. Like a reduce task, a short task
            then keeps them all, so that steps with state see the same groups.
        shows_borders: whether results can depend on the boundaries between tasks. If so, records
            are not released merely because slots are idle.
        has_state: returns whether the steps keep state, which then counts like ``shows_borders``.
        can_merge: set if the script merges the outputs of shared records. Given the mapping time,
            it returns whether that is possible and cheap.
        needs_small_shuffle: whether ``can_merge`` instead predicts that the shuffle stays small.
        paused_until_s: the time at which the last pause ended. Infinite during a pause.
    """

    def __init__(
        self,
        first: int = 0,
        last: int | None = None,
        patience_s: float = math.inf,
        size_bytes: int = 0,
    ) -> None:
        self.rest: Rest | None = None
        self.has_ended_early = False
        self.released_from = 0
        self.seek_s = 0.0
        self.batch_records = 1
        self.has_write_batches = False
        self.needs_small_shuffle = False
        self.has_frames = False
        self.resumes_groups = False
        self.shows_borders = False
        self.has_state: Callable[[], bool] = bool
        self.can_merge: Callable[[float], bool] | None = None
        # Records before this number are never released.
        self._kept_before: float = 0
        self._first = first
        self._last = self._initial_last = last
        self._slow_record_s = patience_s
        self._size_bytes = size_bytes
        self.paused_until_s = -math.inf
        self._lock = threading.Lock()
        self._created_s = time.monotonic()
        # The byte offset of the window's first record in the split.
        self._first_bytes = 0
        # The range that is being mapped, and its remaining records.
        self._range: RecordRange | None = None
        self._remaining = NOTHING_LEFT
        # The time at which the first record of this pass started.
        self._start_s = 0.0
        # The time at which mapping last resumed, or None while input is being read.
        self._since_s: float | None = None
        # The time spent on mapping before `_since_s`.
        self._spent_s = 0.0
        # The time spent on reading in this pass.
        self._reading_s = 0.0
        # The number of records that had been started at the last check, and the time at which that
        # number was first observed.
        self._checked_records = 0
        self._checked_s = 0.0
        self._partial_output_s = math.inf
        # The input bytes that the attempt's earlier partial outputs have consumed.
        self._bytes_before = 0
        # Whether the current pass ends after the current range.
        self._is_truncated = False

    @property
    def first(self) -> int:
        """The number of the window's first record."""
        return self._first

    @property
    def last(self) -> int | None:
        """The window's current exclusive end, or None if it extends to the end of the split."""
        return self._last

    @property
    def patience_s(self) -> float:
        """The time per record above which records are slow. Infinite if none may be released."""
        return self._slow_record_s

    def limit_to_partial_output(self, limit_s: float, rest: Rest | None, bytes_before: int) -> None:
        """Limit this window to one partial output, with a time limit of ``limit_s`` seconds.

        ``rest`` and ``bytes_before`` are the released records and the input bytes of the attempt's
        earlier partial outputs. See ``cache/attempt.py``.
        """
        self._partial_output_s = limit_s
        self.rest = rest
        self._bytes_before = bytes_before

    def start_next_partial_output(self, last: int | None) -> None:
        """Move the window to the records after the finished partial output, up to ``last``."""
        with self._lock:
            assert self._last is not None
            self._first, self._last = self._last, last
            self._created_s = time.monotonic()

    def parts(
        self, batches: Iterator[Batch], sizer: BatchSizer | None = None
    ) -> Iterator[RecordRange]:
        """Yield the window's records in ranges. Each call starts a new pass over the split.

        Args:
            sizer: provides the maximum length of each range, at the time when the range starts.
        """
        self.close()
        self.has_ended_early = self._is_truncated = False
        number = bytes_in = buffered = 0
        for batch in self._iter_timed_batches(batches):
            if self._last is not None and number >= self._last:
                # Stop only after requesting one more batch, so that the reader can reach the end of
                # its input.
                return
            buffered = 0 if batch.bytes_in > bytes_in else buffered + len(batch.values)
            read = _BatchPosition(number, len(batch.values), bytes_in, batch.bytes_in, buffered)
            number += read.records
            bytes_in = batch.bytes_in
            start = max(0, self._first - read.number)
            end = self._clip(read, read.records)
            if 0 < start <= end:
                self._first_bytes = read.bytes_at(start)
            while start < end:
                stop = end if sizer is None else min(end, start + sizer.size)
                yield RecordRange(self._slice_batch(batch, read, start, stop), start, end, read)
                if self._is_truncated:
                    # The next partial output resumes within this batch.
                    return
                start = stop - self._remaining.released
                end = self._clip(read, end)

    def _clip(self, read: _BatchPosition, index: int) -> int:
        """Limit an index into an input batch to the end of the window."""
        return index if self._last is None else min(index, self._last - read.number)

    def _iter_timed_batches(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        self._reading_s = 0.0
        since_s = time.monotonic()
        for batch in batches:
            self._reading_s += time.monotonic() - since_s
            yield batch
            since_s = time.monotonic()

    def _slice_batch(self, batch: Batch, read: _BatchPosition, start: int, end: int) -> Batch:
        if (start, end) == (0, read.records) and not self._first_bytes:
            return batch
        wanted = slice(start, end)
        return batch._replace(
            positions=batch.positions[wanted],
            keys=batch.keys[wanted],
            values=batch.values[wanted],
            bytes_in=read.bytes_at(end) - self._first_bytes,
        )

    def enter(self, part: RecordRange, left: RemainingRecords) -> bool:
        """Start mapping a range. Return False if the window has ended before it in the meantime."""
        with self._lock:
            if self._last is not None and part.number >= self._last:
                return False
            now_s = time.monotonic()
            if self._range is not None and now_s - self._start_s >= self._partial_output_s:
                self._last = part.number
                return False
            self._since_s = now_s
            if self._range is None:
                self._start_s = now_s
                self._spent_s = 0.0
                self.seek_s = self._reading_s
            self._range = part
            self._remaining = left
            self._checked_records = -1
            return True

    def position(self) -> int:
        """Return the position of the last record taken, within the current range."""
        with self._lock:
            part = self._range
            return 0 if part is None else len(part.batch.values) - length_hint(self._remaining) - 1

    @property
    def is_mapping(self) -> bool:
        """Whether a range of records is being mapped right now."""
        return self._range is not None and self._since_s is not None

    def record_number(self) -> int:
        """Return the number of the last record taken, within the split."""
        assert self._range is not None
        return self._range.number + self.position()

    def count_records(self) -> tuple[int, float]:
        """Return the number of records up to the end of the current range, and the likely total."""
        part = self._range
        assert part is not None
        mapped = part.read.number + part.stop - self._first
        return mapped, mapped + part.end - part.stop + self._estimate_unread(part.read)

    def leave(self) -> tuple[int, int]:
        """Finish the current range. Return the counts of released records and consumed bytes."""
        with self._lock:
            part = self._range
            released = self._remaining.released
            assert part is not None
            self._stop_clock()
            return released, part.read.bytes_at(part.stop - released) - self._first_bytes

    def _stop_clock(self) -> None:
        """Stop measuring the mapping time. The caller must hold the lock."""
        assert self._since_s is not None
        self._spent_s += time.monotonic() - self._since_s
        self._since_s = None

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Exclude the ``with`` block from the measured mapping time.

        No records are released to other workers during the block.
        """
        with self._lock:
            was_mapping = self._since_s is not None
            self.paused_until_s = math.inf
            if was_mapping:
                self._stop_clock()
        try:
            yield
        finally:
            with self._lock:
                self.paused_until_s = time.monotonic()
                if was_mapping:
                    self._since_s = time.monotonic()
                    self._checked_records = -1

    def reserve_records_before(self, number: float) -> bool:
        """Prevent the records before ``number`` from being released.

        Their calls can start before the mapping thread takes them (``calls/dispatcher.py``).
        Returns False if some records have already been released.
        """
        with self._lock:
            self._kept_before = number
            return self.rest is None

    def end_early(self) -> None:
        """Stop after the current record, without releasing the rest to other workers."""
        with self._lock:
            self.has_ended_early = True
            self._remaining.drain()

    def end_partial_output(self) -> None:
        """End the current partial output after the current record.

        The remaining records go into the next partial output.
        """
        with self._lock:
            if self._range is not None and self._since_s is not None:
                self._take_unstarted(self._range)
                self._is_truncated = True

    def end_partial_output_if_due(self, now_s: float) -> None:
        """End the current partial output if its time limit has passed."""
        if now_s - self._start_s >= self._partial_output_s:
            self.end_partial_output()

    def ends_before(self, number: int) -> bool:
        """Return whether the partial output ends before record ``number``.

        This is for callers that do not use :meth:`parts`. If the time limit has passed, the partial
        output is ended at that record.
        """
        with self._lock:
            if time.monotonic() - self._created_s >= self._partial_output_s:
                self._last = number
            return self._last == number

    def _take_unstarted(self, part: RecordRange) -> int:
        """End the window at the first unstarted record. Return its index in the input batch.

        The caller must hold the lock.
        """
        self._remaining.drain()
        taken = part.stop - self._remaining.released
        self._last = part.read.number + taken
        return taken

    def close(self) -> None:
        """Record that no range is being mapped, so that no records can be released."""
        with self._lock:
            self._range = self._since_s = None

    def release(
        self,
        now_s: float,
        *,
        is_preempted: bool = False,
        is_full: bool = False,
        has_idle_slots: bool = False,
    ) -> Rest | None:
        """Release the unstarted records to other workers if that is worthwhile, and return them.

        Nothing is released while input is being read, however long that takes, because other
        workers would have to read the same input.

        Args:
            is_preempted: release even fast records, unless the window has to keep them.
            is_full: release even a small amount of work, because the output is large enough.
            has_idle_slots: also release fast records if they take a long time in total.
        """
        with self._lock:
            part = self._range
            if part is None or self._since_s is None or not math.isfinite(self._slow_record_s):
                return None

            # Measure the progress.
            index = part.stop - length_hint(self._remaining)
            number = part.read.number + index
            if number < self._kept_before:
                return None
            started = number - self._first
            left = self._clip(part.read, part.end) - index + self._estimate_unread(part.read)
            expected = number + round(left)
            spent_s = self._spent_s + now_s - self._since_s
            current_record_s = self._time_current_record(started, now_s)
            if not started:
                return None
            record_s = spent_s / started
            is_short = spent_s < ESTIMATE_AFTER_S or spent_s + left * record_s < SPLIT_REDUCE_S_MIN
            if self.resumes_groups and is_short:
                return None

            # Keep the records that complete the current batch, unless they are too slow.
            filling = -started % self.batch_records
            splits_batch = record_s * min(filling, left) > FILLING_S_MAX
            if not splits_batch:
                left = max(0, left - filling)
            elif spent_s < FILLING_S_MAX:
                # Do not judge too early, because the first record may have loaded a model.
                return None

            # Decide. Idle slots alone never justify a release that could change the results.
            slow_s = self._slow_threshold(part, spent_s, is_preempted=is_preempted)
            is_slow = should_release(spent_s, started, left, slow_s, current_record_s)
            is_due = is_slow or (is_full and left)
            is_wanted = has_idle_slots and not splits_batch
            is_worthwhile = is_wanted and is_worth_sharing(spent_s, started, left, self._reading_s)
            if not (is_due or (is_worthwhile and self.can_share(spent_s))):
                return None
            granularity = 1 if splits_batch else self.batch_records
            return self._release_unstarted(
                part, granularity, record_s, expected, is_for_idle_slots=not is_due
            )

    def can_share(self, spent_s: float) -> bool:
        """Return whether idle slots can take fast records, after ``spent_s`` seconds of mapping."""
        if self.shows_borders or not (self.can_merge is None or self.can_merge(spent_s)):
            return False
        # This check comes last, because it can take milliseconds.
        return not self.has_state()

    def _time_current_record(self, started: int, now_s: float) -> float:
        """Return the time since a check first saw that ``started`` records had started."""
        if self._checked_records != started:
            self._checked_records = started
            self._checked_s = now_s
        return now_s - self._checked_s

    def _slow_threshold(self, part: RecordRange, spent_s: float, *, is_preempted: bool) -> float:
        """Return the time per record above which the remaining records are released."""
        if self.has_frames and self.can_merge is not None:
            return self._slow_frame_threshold(part.read, spent_s)
        if is_preempted and self._reading_s <= max(CHEAP_READING_S, spent_s):
            return 0.0
        if self.has_frames or _is_record_batch(part.batch):
            return max(self._slow_record_s, HEAVY_RECORD_BATCH_S)
        return self._slow_record_s

    def _slow_frame_threshold(self, read: _BatchPosition, spent_s: float) -> float:
        """Return the time per frame above which frames are released, although they can be merged.

        The script merges only the outputs of records that were released for idle slots. So prefer
        that, and otherwise divide only a task that has several slow record batches.
        """
        if spent_s < MERGEABLE_WAIT_S or self.can_share(spent_s) or self._estimate_unread(read) < 1:
            return math.inf
        return HEAVY_RECORD_BATCH_S / read.records

    def _release_unstarted(
        self,
        part: RecordRange,
        granularity: int,
        record_s: float,
        expected: int,
        *,
        is_for_idle_slots: bool,
    ) -> Rest | None:
        """End the window at its next multiple of ``granularity`` records, and return the rest.

        The caller must hold the lock. :class:`Rest` describes the other arguments.
        """
        read = part.read
        last = self._last
        index = self._take_unstarted(part)
        index += (self._first - read.number - index) % granularity
        self._last = first = read.number + index
        # The last batch has started since the decision, so there is nothing to release.
        if last is not None and first > last:
            self._last = last
            return None
        self.released_from = first
        self.rest = Rest(
            first=first,
            known=first + max(0, part.end - index) // granularity * granularity,
            kept_bytes=self._bytes_before + read.bytes_at(index) - self._first_bytes,
            record_s=record_s,
            read_s=max(0.0, self._start_s - self._created_s),
            expected=expected,
            is_for_idle_slots=is_for_idle_slots,
            expects_small_shuffle=is_for_idle_slots and self.needs_small_shuffle,
        )
        return self.rest

    def can_release_from(self, number: int) -> bool:
        """Return whether the task can be divided before record ``number``."""
        keeps_records = number > self._first or self._bytes_before > 0
        return keeps_records and math.isfinite(self._slow_record_s) and number >= self._kept_before

    def release_from(self, number: int, handover: Handover | None = None) -> bool:
        """Release the records from ``number`` on, although some have started and failed.

        Return False if the task cannot be divided there. ``handover`` is as in :class:`Rest`.
        """
        with self._lock:
            part = self._range
            if part is None or not self.can_release_from(number):
                return False
            index = number - part.read.number
            started = self._take_unstarted(part) - index
            self._remaining.released += started
            self._last = number
            kept_bytes = self._bytes_before + max(0, part.read.bytes_at(index) - self._first_bytes)
            self.rest = Rest(
                number, number, kept_bytes, record_s=0.0, read_s=0.0, handover=handover
            )
            return True

    def release_after_end(self, number: int, kept_bytes: int, handover: Handover | None) -> None:
        """Like :meth:`release_from`, for a closed window. :meth:`can_release_from` must be true."""
        with self._lock:
            self._last = number
            self.rest = Rest(number, number, kept_bytes, 0.0, 0.0, handover=handover)

    def release_unread(self, rest: Rest) -> None:
        """Release the records that the reader has diverted from the mapping thread."""
        with self._lock:
            self._last = rest.first
            self.rest = rest

    def take_back_unread(self) -> None:
        """Undo :meth:`release_unread`, which no other process knows of until the attempt ends."""
        with self._lock:
            self._last = self._initial_last
            self.rest = None

    def _estimate_unread(self, read: _BatchPosition) -> float:
        """Estimate the number of records in the window that have not been read yet."""
        if self._last is not None:
            return max(0, self._last - read.number - read.records)
        if not read.bytes_in:
            return read.buffered
        each_bytes = read.bytes_in / (read.number + read.records)
        # A decompressor reads ahead, possibly through the whole file. On average, half of its
        # buffered records have been consumed.
        return read.buffered + max(0, self._size_bytes - read.bytes_in) / each_bytes
