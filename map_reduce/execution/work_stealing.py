"""Lets a map task give its remaining records to other workers.

The mapping thread takes records from an iterator in C. If slots are idle or the records are slow
(``scheduling/jobs/scheduler.py``), or another job needs the slot (``workers/pool/fair_queue.py``),
the watching thread can *give back* those that have not begun: it takes all that are left from the
same iterator, in one call into C code that nothing can interrupt. So each record is taken by
exactly one of the two threads, and the records given back are the last ones. The mapping thread
then sees the end of its range, and of its input. A lock guards all other shared data; it is taken
once for each range of records.

If the records fill batches for a step, the window ends with a full batch instead. The mapping
thread then gets the records up to there once more, as its next range.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from operator import length_hint
from typing import Any, NamedTuple

from map_reduce.execution.batches import Batch
from map_reduce.execution.shuffle.memory import BatchSizer
from map_reduce.messages.work import SHARED_S_MIN, Rest

FIRST_CHECK_S = 0.02
"""An attempt that has mapped for less time cannot be judged yet."""

PACE_KNOWN_S = 0.1
"""After this time, the pace of quick records is known well enough to predict the time left."""

STUCK_S = 0.1
"""A record that takes longer is heavy, even after many light ones."""

HEAVY_RECORD_BATCH_S = 0.25
"""The least patience with a record batch or a frame, which is one record with thousands of rows."""

REST_S_MIN = 0.05
"""Less work than this is not worth giving to another worker."""

FILLING_S_MAX = 2.0
"""Records that would complete a batch are kept unless they take longer than this. Slower ones gain
more from idle workers than from a full batch."""

CHEAP_READING_S = 1.0
"""The next attempt has to read the split up to its first record again. If that takes longer than
this, and longer than the mapping has taken, a preempted attempt goes on."""


class _BatchPosition(NamedTuple):
    """The position in the split of a batch as it was read."""

    number: int  # of its first record
    records: int
    bytes_before: int
    bytes_in: int
    buffered: int  # how many records have come since ``bytes_in`` last grew

    def bytes_at(self, index: int) -> int:
        """The bytes of the split before this record. All records count as equally long."""
        size = self.bytes_in - self.bytes_before
        return self.bytes_before + size * index // max(1, self.records)


class RecordRange(NamedTuple):
    """Neighbouring records to map. ``batch`` has the records from number ``start`` of the batch
    that was read up to ``end``, or some of these."""

    batch: Batch
    start: int
    end: int
    read: _BatchPosition

    @property
    def number(self) -> int:
        """The number of the first record in the split."""
        return self.read.number + self.start


class RemainingRecords:
    """The rest of a range: records still to be taken, and those given back."""

    __slots__ = ("given_back", "values")

    def __init__(self, values: Iterator[Any]) -> None:
        self.values = values
        self.given_back = 0

    def __length_hint__(self) -> int:
        return self.given_back + length_hint(self.values)

    def drain(self) -> None:
        """Give back all records that are left. That is atomic: one call into C, which for the lazy
        rows of a table makes no objects, and so starts no garbage collection."""
        drain = getattr(self.values, "drain", None)
        self.given_back += len(list(self.values)) if drain is None else drain()


NOTHING_LEFT = RemainingRecords(iter([]))


def should_give_back(
    spent_s: float, started: int, left: float, patience_s: float, current_record_s: float = 0.0
) -> bool:
    """Whether an attempt should give back the records that it has not begun.

    Args:
        spent_s: since it began the first one.
        started: records that it has begun.
        left: remaining records, as far as known.
        patience_s: for a record; infinite if the attempt must keep them all.
        current_record_s: since it began the last one.
    """
    if not started or not left or spent_s < FIRST_CHECK_S:
        return False
    record_s = spent_s / started
    if current_record_s >= STUCK_S:
        record_s = max(record_s, current_record_s)
    return record_s > patience_s and left * record_s >= REST_S_MIN


def is_worth_sharing(spent_s: float, started: int, left: float, reading_s: float) -> bool:
    """Whether idle slots should take over the records that an attempt has not begun.

    Each of them has to repeat the reading so far, which has taken ``reading_s``. So work that is
    mostly reading gains nothing, and half of the rest must take longer than that. The other
    arguments are those of :func:`should_give_back`.
    """
    if not started or spent_s < max(PACE_KNOWN_S, reading_s):
        return False
    return left * spent_s / started >= SHARED_S_MIN + 2 * reading_s


def _is_record_batch(batch: Batch) -> bool:
    values = batch.values
    return type(values) is list and len(values) == 1 and type(values[0]).__name__ == "RecordBatch"


class RecordWindow:
    """The records of a split that an attempt maps: first … last - 1, or all from the first on.

    The watcher thread calls :meth:`end_piece_if_due`, and the mapping thread all other methods.
    Both can call :meth:`give_back`.

    Args:
        patience_s: the average time for a record; slower ones are given back.
        size_bytes: the size of the split.

    Attributes:
        batch_records: how many records fill a batch of the task's steps.
        has_frames: whether each record is a frame of rows.
        shows_borders: whether results can depend on where tasks end. Idle slots are then no
            reason to give records back.
    """

    def __init__(
        self,
        first: int = 0,
        last: int | None = None,
        patience_s: float = math.inf,
        size_bytes: int = 0,
    ) -> None:
        self.rest: Rest | None = None  # what was given back
        self.has_ended_early = False
        self.seek_s = 0.0  # time spent on reading before the first record
        self.batch_records = 1
        self.has_frames = False
        self.shows_borders = False
        self._kept_before: float = 0  # no record before this one is given back
        self._first = first
        self._last = last
        self._patience_s = patience_s
        self._size_bytes = size_bytes
        self.paused_until_s = -math.inf  # the end of the last pause; infinite during one
        self._lock = threading.Lock()
        self._created_s = time.monotonic()
        self._first_bytes = 0  # of the split, before the first record
        self._part: RecordRange | None = None  # the part that is being mapped
        self._left = NOTHING_LEFT  # its remaining records
        self._start_s = 0.0  # when its first record began
        self._since_s: float | None = None  # since when it is mapped; None while more is read
        self._spent_s = 0.0  # time spent on mapping before that
        self._reading_s = 0.0  # time spent on reading in this pass
        self._last_check = 0, 0.0  # records begun at the last check, and since when
        self._piece_s = math.inf
        self._bytes_before = 0  # that earlier pieces of the attempt have read
        self._is_cut = False  # the current pass ends with the current part

    @property
    def last(self) -> int | None:
        """The record before which the window ends by now; None: the end of the split."""
        return self._last

    def make_piece(self, piece_s: float, rest: Rest | None, bytes_before: int) -> None:
        """Make this the window of one piece of an attempt (``cache/attempt.py``), which ends after
        ``piece_s`` seconds. ``rest`` and ``bytes_before`` are those of the earlier pieces."""
        self._piece_s = piece_s
        self.rest = rest
        self._bytes_before = bytes_before

    def begin_next_piece(self, last: int | None) -> None:
        """Move the window to the records after the piece that has ended, up to ``last``."""
        with self._lock:
            assert self._last is not None
            self._first, self._last = self._last, last
            self._created_s = time.monotonic()

    def parts(
        self, batches: Iterator[Batch], sizer: BatchSizer | None = None
    ) -> Iterator[RecordRange]:
        """Yield the extent's records, for a first or later pass over the split.

        Args:
            sizer: gives the most records of each part when it begins.
        """
        self.close()
        self.has_ended_early = self._is_cut = False
        number = bytes_in = buffered = 0
        for batch in self._timed(batches):
            if self._last is not None and number >= self._last:
                return  # one batch late, so that the reader of the batches also sees their end
            buffered = 0 if batch.bytes_in > bytes_in else buffered + len(batch.values)
            read = _BatchPosition(number, len(batch.values), bytes_in, batch.bytes_in, buffered)
            number = number + read.records
            bytes_in = batch.bytes_in
            start = max(0, self._first - read.number)
            end = (
                read.records if self._last is None else min(read.records, self._last - read.number)
            )
            if 0 < start <= end:
                self._first_bytes = read.bytes_at(start)
            while start < end:
                cut = end if sizer is None else min(end, start + sizer.size)
                yield RecordRange(self._cut(batch, read, start, cut), start, end, read)
                if self._is_cut:
                    return  # the next piece goes on with this batch
                start = cut - self._left.given_back
                if self._last is not None:
                    end = min(end, self._last - read.number)

    def _timed(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        self._reading_s, since_s = 0.0, time.monotonic()
        for batch in batches:
            self._reading_s += time.monotonic() - since_s
            yield batch
            since_s = time.monotonic()

    def _cut(self, batch: Batch, read: _BatchPosition, start: int, end: int) -> Batch:
        if (start, end) == (0, read.records) and not self._first_bytes:
            return batch
        wanted = slice(start, end)
        positions = batch.positions[wanted]
        keys = batch.keys[wanted]
        values = batch.values[wanted]
        bytes_in = read.bytes_at(end) - self._first_bytes
        source = batch.path, batch.number, batch.unit
        return Batch(positions, keys, values, bytes_in, *source)

    def enter(self, part: RecordRange, left: RemainingRecords) -> bool:
        """Start these records. Returns False if they were given back while they were read."""
        with self._lock:
            if self._last is not None and part.number >= self._last:
                return False
            now_s = time.monotonic()
            if self._part is not None and now_s - self._start_s >= self._piece_s:
                self._last = part.number
                return False
            self._since_s = now_s
            if self._part is None:
                self._start_s = self._since_s
                self._spent_s = 0.0
                self.seek_s = self._reading_s
            self._part = part
            self._left = left
            self._last_check = -1, 0.0
            return True

    def position(self) -> int:
        """The position of the last record taken, in the current part."""
        with self._lock:
            part = self._part
            return 0 if part is None else len(part.batch.values) - length_hint(self._left) - 1

    @property
    def is_mapping(self) -> bool:
        """Whether a part has been entered, and not left."""
        return self._part is not None and self._since_s is not None

    def record_number(self) -> int:
        """The number of the last record taken, in the split."""
        assert self._part is not None
        return self._part.number + self.position()

    def leave(self) -> tuple[int, int]:
        """End the part. Returns how many of its records were given back, and the bytes read up to
        there."""
        with self._lock:
            part = self._part
            given_back = self._left.given_back
            assert part is not None
            assert self._since_s is not None
            self._spent_s += time.monotonic() - self._since_s
            self._since_s = None
            end = part.start + len(part.batch.values) - given_back
            return given_back, part.read.bytes_at(end) - self._first_bytes

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Inside the ``with`` block, time counts for no record, and nothing is given back."""
        with self._lock:
            was_mapping = self._since_s is not None
            self.paused_until_s = math.inf
            if self._since_s is not None:
                self._spent_s += time.monotonic() - self._since_s
                self._since_s = None
        try:
            yield
        finally:
            with self._lock:
                self.paused_until_s = time.monotonic()
                if was_mapping:
                    self._since_s = time.monotonic()
                    self._last_check = -1, 0.0

    def keep_before(self, number: float) -> bool:
        """Give back no record before this one: these can begin before the mapping thread takes them
        (``calls/dispatcher.py``). Returns False if records have been given back already."""
        with self._lock:
            self._kept_before = number
            return self.rest is None

    def end_early(self) -> None:
        """Map no more records after the current one, and give none to others."""
        with self._lock:
            self.has_ended_early = True
            self._left.drain()

    def end_piece(self) -> None:
        """Leave the records after the current one to the attempt's next piece."""
        with self._lock:
            if self._part is not None and self._since_s is not None:
                self._take_unbegun(self._part)
                self._is_cut = True

    def end_piece_if_due(self, now_s: float) -> None:
        """Call :meth:`end_piece` if the piece's time is over."""
        if now_s - self._start_s >= self._piece_s:
            self.end_piece()

    def ends_before(self, number: int) -> bool:
        """Whether a piece that is mapped without :meth:`parts` ends before this record. It does
        if its time is over."""
        with self._lock:
            if time.monotonic() - self._created_s >= self._piece_s:
                self._last = number
            return self._last == number

    def _take_unbegun(self, part: RecordRange) -> int:
        """End the window before the records that have not begun. Returns the position of the first
        one in the batch that was read. Call with the lock held."""
        self._left.drain()
        taken = part.start + len(part.batch.values) - self._left.given_back
        self._last = part.read.number + taken
        return taken

    def close(self) -> None:
        """Note that nothing is being mapped, so that nothing can be given back."""
        with self._lock:
            self._part = self._since_s = None

    def give_back(
        self,
        now_s: float,
        *,
        is_preempted: bool = False,
        is_full: bool = False,
        has_idle_slots: bool = False,
    ) -> Rest | None:
        """Give back the records that have not begun, if that is worthwhile. Returns them.

        Never does so while more is read, however long that takes: others would have to read it too.

        Args:
            is_preempted: give them back however fast they are, unless the window must keep them.
            is_full: do so even if they are very little work, because the output is large enough.
            has_idle_slots: give back quick records too, if they take long together.
        """
        with self._lock:
            part = self._part
            if part is None or self._since_s is None:
                return None
            read = part.read
            taken = part.start + len(part.batch.values) - length_hint(self._left)
            if read.number + taken < self._kept_before:
                return None
            started = read.number + taken - self._first
            end = part.end if self._last is None else min(part.end, self._last - read.number)
            left = end - taken + self._estimate_unread(read)
            expected = read.number + taken + round(left)
            if self._last_check[0] != started:
                self._last_check = started, now_s
            spent_s = self._spent_s + now_s - self._since_s
            current_record_s = now_s - self._last_check[1]
            patience_s = self._patience_s
            if self.has_frames or _is_record_batch(part.batch):
                patience_s = max(patience_s, HEAVY_RECORD_BATCH_S)
            is_cheap = self._reading_s <= max(CHEAP_READING_S, spent_s)
            if is_preempted and is_cheap and math.isfinite(patience_s):
                patience_s = 0.0
            filling = -started % self.batch_records
            together = self.batch_records
            if filling and spent_s / started * min(filling, left) > FILLING_S_MAX:
                if spent_s < FILLING_S_MAX:  # the first record can have loaded a model
                    return None
                filling = 0
                together = 1
            left = max(0, left - filling)
            is_due = is_full and started and left and math.isfinite(patience_s)
            is_due = is_due or should_give_back(
                spent_s, started, left, patience_s, current_record_s
            )
            is_unnoticed = together == self.batch_records and not self.shows_borders
            may_share = has_idle_slots and math.isfinite(patience_s) and is_unnoticed
            if not (
                is_due or (may_share and is_worth_sharing(spent_s, started, left, self._reading_s))
            ):
                return None
            last = self._last
            taken = self._take_unbegun(part)
            taken += (self._first - read.number - taken) % together
            self._last = first = read.number + taken
            if last is not None and first > last:  # the last batch has begun since the check
                self._last = last
                return None
            self.rest = Rest(
                first=first,
                known=first + max(0, part.end - taken) // together * together,
                kept_bytes=self._bytes_before + read.bytes_at(taken) - self._first_bytes,
                record_s=spent_s / started,
                read_s=max(0.0, self._start_s - self._created_s),
                expected=expected,
                is_for_idle_slots=not is_due,
            )
            return self.rest

    def _estimate_unread(self, read: _BatchPosition) -> float:
        """About how many unread records follow within the extent."""
        if self._last is not None:
            return max(0, self._last - read.number - read.records)
        if not read.bytes_in:
            return read.buffered
        each_bytes = read.bytes_in / (read.number + read.records)
        # A decompressor reads ahead, perhaps all of the file. On average, half of that is used up.
        return read.buffered + max(0, self._size_bytes - read.bytes_in) / each_bytes
