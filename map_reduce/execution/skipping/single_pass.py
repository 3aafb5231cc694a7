"""Maps the records of a split in one pass, and omits the bad records and items.

The head emits only good items (``good_records.py``), so batches stay full. ``batch_runner.py``
passes them through the batched steps.

If a batch crashes the process, the node restarts the attempt (``workers/crashes.py``). From that
batch on, the records are mapped one by one, so that the next crash identifies the bad record.
Later attempts do that only for a record with a crashing item (``tracking/step_tracer.py``).
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import closing
from functools import cached_property
from itertools import chain, takewhile
from typing import Any

from map_reduce.counters import TaskFunction
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.operations.record_steps import MapSections
from map_reduce.execution.skipping.good_records import GoodRecords, ItemLists, SkipContext


def skip_bad_records(steps: MapSections, cursor: SplitCursor, context: SkipContext) -> TaskFunction:
    """Return the map function for a task that skips bad records.

    Callers should pass records to the result's ``stream``, instead of mapping them one by one.
    """
    kind = _BatchedMapper if steps.batchers else _UnbatchedMapper
    source = kind(steps, cursor, context)
    rest = steps.rest or iter

    def stream(keys: Iterator[Any], records: Iterator[Any]) -> Iterator[Any]:
        return rest(chain.from_iterable(source.map(keys, records)))

    def end() -> Iterator[Any]:
        yield from rest(chain.from_iterable(source.finish()))
        yield from steps.end()

    return TaskFunction(lambda key, record: stream(iter([key]), iter([record])), end, stream)


def _is_next_from(cursor: SplitCursor, first: float) -> bool:
    """Return whether the cursor's next record has at least the number ``first``."""
    return first < math.inf and cursor.number + 1 >= first


class _UnbatchedMapper:
    """Produces the good results of a map function that has no batched steps."""

    def __init__(self, steps: MapSections, cursor: SplitCursor, context: SkipContext) -> None:
        self._cursor = cursor
        self._bad_records = context.bad_records
        self._good = GoodRecords(steps, context, lambda report: report())

    def map(self, keys: Iterator[Any], records: Iterator[Any]) -> ItemLists:
        """Map the cursor's batch of records."""
        inputs = self._good.inputs(self._cursor, keys, records)
        while not _is_next_from(self._cursor, self._bad_records.released_from):
            yield from self._good.take(self._cursor, inputs, None)
            if self._good.is_exhausted:
                return

    def map_current(self, given: Any) -> ItemLists:
        """Map the cursor's current record, which has already been taken from its batch."""
        return self._good.take(self._cursor, iter([given]), None)

    def finish(self) -> ItemLists:
        """Yield the results that are still buffered after the last record."""
        yield from ()


class _BatchedMapper:
    """Like :class:`_UnbatchedMapper`, for a map function with batched steps."""

    def __init__(self, steps: MapSections, cursor: SplitCursor, context: SkipContext) -> None:
        # Imported lazily, because most map functions have no batches.
        from map_reduce.execution.skipping.batch_runner import BatchRunner

        self._cursor = cursor
        self._context = context
        self._runner = BatchRunner(steps, cursor, context)
        self._good = GoodRecords(steps, context, self._runner.defer, self._runner.marks)
        self.finish = self._runner.finish

    @cached_property
    def _unbatched(self) -> _UnbatchedMapper:
        return _UnbatchedMapper(self._context.begin_unbatched(), self._cursor, self._context)

    def map(self, keys: Iterator[Any], records: Iterator[Any]) -> ItemLists:
        cursor = self._cursor
        bad_records = self._context.bad_records
        remaining = self._good.inputs(cursor, keys, records)
        crashing: list[Any] = []

        def is_batched(given: Any) -> bool:
            if cursor.position in bad_records.with_known_items:
                crashing.append(given)
            return not crashing

        while not _is_next_from(cursor, bad_records.released_from):
            if _is_next_from(cursor, bad_records.unbatched_from):
                yield from self.finish()
                yield from self._unbatched.map(keys, records)
                return
            inputs = takewhile(is_batched, remaining) if bad_records.with_known_items else remaining
            with closing(self._good.take(cursor, inputs, self._runner.missing)) as lists:
                yield from self._runner.feed(lists)
            if crashing:
                yield from self.finish()
                if cursor.number < bad_records.released_from:
                    yield from self._unbatched.map_current(crashing.pop())
            elif self._good.is_exhausted:
                return
