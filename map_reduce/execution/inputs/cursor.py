"""Feeds the records of a split to the map loop, and tracks which record is being mapped.

The map loop keeps no counter. It takes records from a list iterator, which knows how many remain.
The current record can therefore be computed on demand: after an error, for ``origin()``, or by the
thread that reports progress.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import repeat
from operator import length_hint
from typing import Any

from map_reduce.counters import Origin
from map_reduce.errors import MapError, MapReduceError
from map_reduce.execution.batches import (
    KEY_UNIT,
    NO_ORIGIN_UNIT,
    Batch,
    MapArguments,
    TaskInput,
    describe_record,
    is_numbered,
    record_key,
    record_location,
    record_origin,
)
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.failures import RecordLocation, UserCodeFailure
from map_reduce.execution.seeding.placed import without_place
from map_reduce.execution.shuffle.memory import BatchSizer
from map_reduce.execution.step_failures import StepFailure
from map_reduce.execution.tracking.progress import (
    BatchProgress,
    ProgressTracker,
    RecordSource,
    TraceRecord,
)
from map_reduce.execution.tracking.work_stealing import RemainingRecords
from map_reduce.messages.splits import Split, get_split_bytes, is_keyed
from map_reduce.messages.tally import Handover
from map_reduce.plan.labels import StepLabel
from map_reduce.readers.columns.cells import ScannedRows

_NO_BATCH = Batch([], [], [], 0)

_NOT_LOCATED = -1, 0


class SplitCursor:
    """The position of a map task in its split.

    Args:
        note: writes the crash trace. The trace is cleared before reading, so that a crash in the
            reader is not attributed to a record.
        step: the pipeline step that receives the pairs, for error messages.

    Attributes:
        batch: the records that are being mapped. It is empty before the first and after the last
            batch.
        records: the number of records in the earlier batches.
        bytes_in: the number of input bytes in the earlier batches.
    """

    def __init__(
        self,
        split: Split,
        batches: Iterator[Batch],
        tracker: ProgressTracker,
        note: TraceRecord | None,
        step: StepLabel | None = None,
    ) -> None:
        self.step = step
        self.batch = _NO_BATCH
        self.records = 0
        self.bytes_in = 0
        self._split = split
        self._batches = batches
        self._tracker = tracker
        self._note = note
        self._last: tuple[Batch, int] | None = None  # the last record of the earlier batches
        self._values: Iterator[Any] = iter(())  # the remaining records of the batch
        self._located = _NOT_LOCATED
        self._find_origin: Callable[[int], Origin] | None = None
        self._consecutive = 0  # the batch's length, if its record numbers are consecutive

    def read(self, sizer: BatchSizer) -> Iterator[tuple[Iterator[Any], Iterator[Any]]]:
        """Yield the arguments of map for each batch, as iterators of keys and of values.

        Args:
            sizer: determines the maximum number of records per batch.

        Raises:
            InputError: the split cannot be read.
            BatchEndedEarly: the caller did not consume all records of a batch.
        """
        window = self._tracker.window
        self._clear_trace()
        for part in window.parts(self._batches, sizer):
            batch = part.batch
            values = iter(part.batch.values)
            remainder = RemainingRecords(values)
            if not window.enter(part, remainder):
                break
            keys = self._keys(batch)
            self.batch = batch
            self._values = values
            self._located = _NOT_LOCATED
            self._find_origin = batch.find_origin
            self._consecutive = len(batch.values) if type(batch.keys) is range else 0
            name = partial(describe_record, self._split, batch, without_reading=True)
            self._tracker.enter(
                BatchProgress(
                    self.records, len(batch.values), remainder, name, self.bytes_in, batch.bytes_in
                )
            )
            yield keys, values
            self._clear_trace()
            # The length of a part is unknown until its records end (``sources/live_records.py``).
            if has_ended := getattr(values, "has_ended", False):
                window.end_early()
            released, bytes_in = window.leave()
            self.bytes_in = get_split_bytes(self._split) if has_ended else bytes_in
            self.records += len(batch.values) - released
            if len(batch.values) > released:
                self._last = batch, len(batch.values) - released - 1
            if window.has_ended_early:
                break
            if length_hint(keys) > released:
                raise BatchEndedEarly
        window.close()
        self.batch = _NO_BATCH
        self._values = iter(())
        self._located = _NOT_LOCATED
        self._find_origin = None

    def release_after_end(self, number: int, handover: Handover | None) -> None:
        """Leave the records from ``number`` on to another task, after :meth:`read` has finished."""
        window = self._tracker.window
        kept = number - window.first
        self.bytes_in = self.bytes_in * kept // self.records
        self.records = kept
        window.release_after_end(number, self.bytes_in, handover)

    def _clear_trace(self) -> None:
        if self._note is not None:
            self._note("", -1, "", "")

    def _keys(self, batch: Batch) -> Iterator[Any]:
        """Return an iterator over the batch's keys, followed by one sentinel.

        If the sentinel is left unread, the map loop has exited early.
        """
        # The map function is not called for scanned rows.
        if type(batch.values) is ScannedRows:
            return iter(())
        # The map function ignores the record numbers, so avoid creating them.
        if not is_numbered(self._split):
            return repeat(0, len(batch.values) + 1)
        if isinstance(batch.keys, range):
            return iter(range(batch.keys.start, batch.keys.stop + 1))
        return iter([*batch.keys, None])

    @property
    def position(self) -> int:
        """The position by which another attempt can find the current record."""
        return self.batch.positions[self._index()] - self._tracker.part_offset

    @property
    def number(self) -> int:
        """The number of records in the split that precede the current record."""
        return self._tracker.window.record_number()

    def name(self) -> str:
        """Describe the current record's location, such as "line 17 of a.txt"."""
        return describe_record(self._split, self.batch, self._index())

    def origin(self) -> Origin | None:
        """Return the origin of the current record, or None if there is none."""
        return record_origin(self._split, self.batch, self._index()) if self.batch.values else None

    def task_input(self) -> TaskInput:
        """Return the current record, with its original key and its origin."""
        batch = self.batch
        index = self._index()
        key = record_key(self._split, batch, index)
        value = without_place(batch.values[index])
        if type(value) is MapArguments:
            if value.key is not None or batch.unit == KEY_UNIT:
                key = value.key
            elif batch.path and not batch.unit:  # The key of a whole file is its path.
                key = batch.path_at(index)
            value = value.value
        return TaskInput(key, value, self.origin())

    def locate(self) -> RecordSource:
        """Return the location of the current record.

        A record can produce many items that each need its location. So its number is cached until
        the count of remaining records changes.
        """
        batch = self.batch
        if batch is _NO_BATCH:
            # A step is running its last batch.
            last = record_location(self._split, *self._last) if self._last else Origin("", 0)
            return last.file, NO_ORIGIN_UNIT, last.number or 0
        if self._find_origin is not None:
            origin = self._find_origin(batch.keys[self._index()])
            return origin.file, batch.unit, origin.number or 0
        remaining = length_hint(self._values)
        cached_for, number = self._located
        if remaining != cached_for:
            # Zero is ambiguous: the records might have been released, or have no numbers.
            if remaining and number and cached_for < self._consecutive:
                number += cached_for - remaining
            else:
                located = record_location(self._split, batch, self._index()).number
                # The results of another job have no numbers.
                if located is None:
                    return batch.path, NO_ORIGIN_UNIT, 0
                number = located
            self._located = remaining, number
        # Each call returns a new tuple. Pickle would write a shared one only once, which would
        # change the size of stored items, and with it the boundaries of later tasks.
        return batch.path if batch.unit else batch.path_at(self._index()), batch.unit, number

    def failure(
        self,
        kind: type[MapReduceError],
        headline: str = "",
        original: BaseException | None = None,
        detail: str = "",
    ) -> UserCodeFailure:
        """Return a failure for the current record, with ``detail`` after its location."""
        return self._failure(UserCodeFailure(kind, detail, headline, original), self.step, None)

    def step_failure(self, failed: StepFailure) -> UserCodeFailure:
        """Return the failure of a pipeline step, attributed to the current record."""
        batch = self.batch
        item = format_value(failed.item)
        is_record = bool(batch.values) and format_value(batch.values[self._index()]) == item
        detail = "" if is_record else f"; the step got {item}"
        failure = UserCodeFailure(MapError, detail + failed.hint, original=failed.error)
        failure.items = (without_place(failed.item),)
        failure.is_whole = failed.is_whole
        failure.report = failed.call
        failure.is_final |= failed.call is not None and failed.call.is_final
        return self._failure(failure, failed.label, (failed.label.number, (failed.item,)))

    def _failure(
        self, failure: UserCodeFailure, step: StepLabel | None, call: tuple[Any, Any] | None
    ) -> UserCodeFailure:
        """Add the function's name and the current record's location to a failure."""
        batch = self.batch
        function = "map" if step is None else step.text
        failure.step = step
        if not batch.values:
            if step is not None and step.follows_batch and self._last is not None:
                failure.where = f", at {self._describe_location(*self._last, step)}{failure.where}"
            failure.where = f"in {function}{failure.where}"
            # A step has failed on its last batch. Keep the call, so that another attempt can search
            # for the bad record.
            if call is not None:
                failure.location = RecordLocation("map", -1, function, "", call)
            return failure
        index = self._index()
        name = self.name()
        value = batch.values[index]
        if step is None:
            key, value, _ = self.task_input()
            call = key, value
        record = format_value(value)
        place = self._describe_location(batch, index, step)
        failure.where = f"in {function}, at {place}: {record}{failure.where}"
        name = name if step is None else f"{name}, in {step.text}"
        failure.location = RecordLocation("map", self.position, name, record, call)
        return failure

    def _describe_location(self, batch: Batch, index: int, step: StepLabel | None) -> str:
        if batch.path:
            has_index = batch.unit not in ("", "line")
        else:
            has_index = batch.unit != KEY_UNIT and not is_keyed(self._split)
        place = describe_record(self._split, batch, index)
        place += " (counted from 0)" if has_index else ""
        return f"the batch that ends with {place}" if step and step.follows_batch else place

    def _index(self) -> int:
        return max(0, self._tracker.window.position())


class BatchEndedEarly(Exception):
    """The map function raised StopIteration, which the built-in ``map`` mistook for the end."""
