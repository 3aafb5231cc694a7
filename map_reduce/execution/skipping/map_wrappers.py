"""Wraps a map function for attempts that skip bad records or trace a crash."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any

from map_reduce.errors import BadKeyError, BadPairError
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.operations.record_steps import DivisibleMap, MapSections
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.keys import canonical_form
from map_reduce.execution.shuffle.ranges import compare_with_itself
from map_reduce.execution.shuffle.serialization import SCALARS, explain_unpicklable, pickling_error
from map_reduce.execution.tracking.progress import TraceRecord
from map_reduce.execution.user_code.counting import CountingMap, replace_values_with_one
from map_reduce.execution.user_code.lifecycle import start_task
from map_reduce.execution.user_code.map_errors import NO_PAIR, PAIR_TYPES, RejectedPair, map_failure

CHECK_CHUNK_SIZE = 1 << 8

MapCallable = Callable[[Any, Any], Any]


def start_steps(function: MapCallable, has_batches: bool) -> MapSections:
    """Start a map function for a task that skips bad records. See :class:`DivisibleMap`."""
    if isinstance(function, DivisibleMap):
        return function.start_steps(has_batches)
    if isinstance(function, CountingMap) and isinstance(function.map, DivisibleMap):
        steps = function.map.start_steps(has_batches)
        rest = steps.rest or iter
        return steps._replace(
            rest=lambda items: replace_values_with_one(rest(items)),
            end=lambda: replace_values_with_one(steps.end()),
        )
    call, end, _ = start_task(function)

    def call_each(inputs: Iterable[tuple[Any, Any]]) -> Iterator[Any]:
        try:
            for key, record in inputs:
                yield call(key, record)
        except StopIteration as error:
            raise RejectedPair(NO_PAIR, error) from None

    def head(inputs: Iterable[tuple[Any, Any]]) -> Iterator[Any]:
        # Copy pairs that are lists, because pairs are buffered until their record has finished, and
        # a generator can reuse the same list for each pair.
        for pair in chain.from_iterable(call_each(inputs)):
            yield tuple(pair) if isinstance(pair, list) and len(pair) == 2 else pair

    return MapSections(head, is_keyed=True, end=end)


def check_pair(pair: Any, sorts: bool) -> tuple[Any, Any]:
    """Return a pair as a tuple. Raise an error if it is not a pair or if its key is unusable."""
    if not isinstance(pair, PAIR_TYPES) or len(pair) != 2:
        raise BadPairError
    key, value = pair
    hash(key)
    canonical_form(key)
    if sorts:
        compare_with_itself(key)
    return key, value


class TracingMap:
    """Wraps a map function and traces each record, so that a crash can be attributed to it."""

    def __init__(self, function: MapCallable, cursor: SplitCursor, note: TraceRecord) -> None:
        self._function = function
        self._cursor = cursor
        self._note = note

    def __call__(self, key: Any, record: Any) -> Any:
        trace_record(self._note, self._cursor, record)
        return self._function(key, record)


def trace_record(note: TraceRecord, cursor: SplitCursor, record: Any) -> None:
    """Start the crash trace of the cursor's current record."""
    position = cursor.position
    name = cursor.name()
    # Trace the position first, because the record's repr is user code that can crash too.
    if type(record) not in (str, bytes):
        note("map", position, name, "")
    note("map", position, name, format_value(record))


def trace_head(
    steps: MapSections, cursor: SplitCursor, note: TraceRecord, inputs: Iterable[Any]
) -> Iterator[Any]:
    """Yield the head's items, tracing each record for crash reports while it is mapped."""
    for given in inputs:
        trace_record(note, cursor, given[1] if steps.is_keyed else given)
        try:
            yield from steps.head([given])
        finally:
            note("", -1, "", "")


class CheckedHead:
    """Wraps the head of unbatched steps, and raises at the record that produces an unusable pair.

    Each key is looked up in the groups and, if the job sorts, compared with itself. So if a key's
    own methods raise, the error is attributed to the right record.

    Args:
        groups: the grouped pairs of the earlier records.
        pickling: whether to check that the pairs can be pickled.
        note: if not None, traces each record for crash reports.
    """

    def __init__(
        self,
        steps: MapSections,
        cursor: SplitCursor,
        groups: Groups,
        note: TraceRecord | None,
        *,
        sorts: bool,
        pickling: bool,
    ) -> None:
        self._steps = steps
        self._cursor = cursor
        self._groups = groups
        self._note = note
        self._sorts = sorts
        self._pickling = pickling

    def __call__(self, inputs: Iterable[Any]) -> Iterator[Any]:
        steps, note = self._steps, self._note
        for given in inputs:
            if note is not None:
                trace_record(note, self._cursor, given[1] if steps.is_keyed else given)
            try:
                results = steps.head([given])
                while chunk := [*islice(results, CHECK_CHUNK_SIZE)]:
                    yield from self._keep_usable(chunk)
            finally:
                if note is not None:
                    note("", -1, "", "")

    def _keep_usable(self, results: list[Any]) -> list[Any]:
        """Return the usable results. Raise for any other, unless it can be skipped on its own."""
        skipper = self._steps.skipper
        try:
            self._check(results)
        except UserCodeFailure as failure:
            if skipper is None or not skipper.levels:
                raise
            if len(results) > 1:
                return [kept for result in results for kept in self._keep_usable([result])]
            failure.items = (results[0],)
            if not skipper.skip(failure, skipper.levels):
                raise
            return []
        return results

    def _check(self, results: list[Any]) -> None:
        pairs = [(None, item) for item in results] if self._steps.packs else results
        pair = NO_PAIR
        try:
            for pair in pairs:
                check_pair(pair, self._sorts)
            self._try_keys([key for key, _ in pairs])
        except Exception as error:
            raise map_failure(self._cursor, error, pair) from error
        if self._pickling:
            self._try_pickling(pairs)

    def _try_pickling(self, pairs: list[tuple[Any, Any]]) -> None:
        """Raise UserCodeFailure if a key or value cannot be pickled."""
        for key, value in pairs:
            if type(key) not in SCALARS and (reason := pickling_error(key)):
                raise self._cursor.failure(BadKeyError, explain_unpicklable(key, "key", reason))
            if type(value) not in SCALARS and (reason := pickling_error(value)):
                headline = explain_unpicklable(value, "value", reason)
                raise self._cursor.failure(BadPairError, headline)

    def _try_keys(self, keys: list[Any]) -> None:
        """Check that the keys can be added to the groups, and propagate any error.

        The groups are left unchanged.
        """
        groups = self._groups
        sizes = len(groups), len(groups.irregular)
        try:
            for key in keys:
                groups[key]
        finally:
            for table, size in zip((groups, groups.irregular), sizes, strict=True):
                while len(table) > size:
                    table.popitem()
