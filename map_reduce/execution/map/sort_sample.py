"""Maps a sample of the input, to choose the key ranges of a job that sorts.

In a job that sorts, a partition is a range of keys, not of hashes::

    bounds            "f"          "m"          "t"
    partitions   0     │     1      │     2      │     3
    keys         … "e" │ "f" … "lz" │ "m" … "sz" │ "t" …

The *bounds* come from a sample of the input that a worker maps before the job begins
(:func:`sample_bounds`), and are part of the job's specification. They only decide how evenly
the work is divided: any bounds give the same result. A map task sorts its keys and cuts them at
the bounds. A reduce task gets its keys as several sorted runs, one after another, which
Python's sort merges very quickly; then it reduces the keys in order. Partitions are in order,
and so are their reduce tasks and the parts of the result.

``util/ordering.py`` defines the order. Keys that are not equal, but neither smaller nor larger than
one another, are in the same range and stay in the order of the sequential run: a map task's
sort is stable, and its keys come before those of later tasks.
"""

from __future__ import annotations

import threading
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, islice, zip_longest
from typing import Any

from map_reduce.counters import PerTask, TaskFunction
from map_reduce.execution.batches import Batch
from map_reduce.execution.error_text import format_value
from map_reduce.execution.functions import LoadedFunctions
from map_reduce.execution.lifecycle import begin_task
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.ranges import UnsortableKeys, compare_with_itself
from map_reduce.execution.shuffle.serialization import dump_lists
from map_reduce.messages.work import BOUNDS_BYTES_MAX, Sampled
from map_reduce.system import signals
from map_reduce.util.ordering import IncomparableError, in_order

SAMPLE_S_MAX = 1.0
"""After this time no more records of a sample are mapped, if there are any keys."""

MAPPING_S_MAX = 1.5
"""A record that is still being mapped after this time is interrupted, since a client waits."""

SAMPLE_PAIRS_MAX = 1 << 16

SAMPLE_RECORDS_MAX = 4096
"""For each input."""

PAIRS_OF_RECORD_MAX = 1 << 12

RecordCallback = Callable[[int, Batch, int], object]
"""Called before a record is mapped, with the input's number, the batch and the place in it."""


def sample_bounds(
    inputs: Sequence[Iterator[Batch]],
    functions: LoadedFunctions,
    ranges: int,
    begin: RecordCallback = lambda number, batch, index: None,
) -> Sampled:
    """Map some records of each input, and cut their keys into ranges of about equal weight.

    Records that cannot be mapped are skipped: the job itself will report them.

    Raises:
        UserCodeFailure: two keys have no order.
        InputError: the records cannot be read.
    """
    with _time_limit(MAPPING_S_MAX) as limit:
        groups, origins = _map_sample(inputs, functions.map, limit, begin)
    try:
        keys = in_order(groups)
    except IncomparableError as error:
        origins_text = " and ".join(
            f"{format_value(key)} is from the record {format_value(origins[id(key)])}"
            for key in error.values
        )
        raise UnsortableKeys(error, origins_text) from error
    combines = functions.combine is not None
    weights = [1 if combines else len(groups[key]) for key in keys]
    bounds = choose_bounds(keys, weights, ranges)
    try:
        while len(pickled := dump_lists(bounds)) > BOUNDS_BYTES_MAX:
            bounds = bounds[1::2]
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  the job will report keys that do not pickle
        return Sampled(b"", 0, limit.is_over)
    return Sampled(pickled, len(bounds), limit.is_over)


class _TimeIsOver(BaseException):
    """Raised in user code. Not an Exception, since user code catches those."""


class _TimeLimit:
    """A signal handler that raises only in user code, and otherwise notes that time is over."""

    is_over = False
    _is_in_user_code = False

    def __call__(self, *_: object) -> None:
        self.is_over = True
        if self._is_in_user_code:
            raise _TimeIsOver

    def call_interruptibly(self, call: Callable[..., list[Any]], *arguments: Any) -> list[Any]:
        """Call a function and return its result. Raises _TimeIsOver."""
        self._is_in_user_code = True
        try:
            return call(*arguments)
        finally:
            self._is_in_user_code = False


@contextmanager
def _time_limit(limit_s: float) -> Iterator[_TimeLimit]:
    """Call the limit after this time, but never outside the main thread."""
    limit = _TimeLimit()
    if threading.current_thread() is not threading.main_thread():
        yield limit
        return
    with signals.alarm(limit_s, limit):
        yield limit


def _map_sample(
    inputs: Sequence[Iterator[Batch]],
    map: Callable[[Any, Any], Any],
    limit: _TimeLimit,
    begin: RecordCallback,
) -> tuple[Groups, dict[int, Any]]:
    """The keys of the records' pairs, each with one value for each pair; and for each key, by its
    identity, a record that gave it."""
    sampled = _SampledPairs(limit)
    tasks: dict[int, TaskFunction] = {}  # one for each input
    may_emit_at_end = isinstance(map, PerTask)
    end_s = time.monotonic() + SAMPLE_S_MAX
    try:
        for number, batch, index in _round_robin(inputs):
            is_enough = sampled.pairs or may_emit_at_end
            if sampled.pairs >= SAMPLE_PAIRS_MAX or (is_enough and time.monotonic() > end_s):
                break
            if limit.is_over:
                break
            begin(number, batch, index)
            if number not in tasks:
                tasks[number] = begin_task(map)
            sampled.take(
                batch.values[index], tasks[number].call, batch.keys[index], batch.values[index]
            )
        for task in tasks.values():
            if not limit.is_over:
                sampled.take("the last one", task.end)
    except _TimeIsOver:
        pass
    return sampled.groups, sampled.origins


def _round_robin(inputs: Sequence[Iterator[Batch]]) -> Iterator[tuple[int, Batch, int]]:
    """Yield a record of each input, then the next of each: input number, batch and place in it."""
    for records in zip_longest(*(_first_records(batches) for batches in inputs)):
        for number, record in enumerate(records):
            if record:
                yield number, *record


class _SampledPairs:
    """The pairs of a sample."""

    def __init__(self, limit: _TimeLimit) -> None:
        self.groups = Groups()
        self.origins: dict[int, Any] = {}
        self.pairs = 0
        self._limit = limit

    def take(self, record: Any, call: Callable[..., Any], *arguments: Any) -> None:
        """Add the pairs of a call for this record. Raises _TimeIsOver."""
        groups = self.groups
        try:
            for key in self._limit.call_interruptibly(_emitted_keys, call, *arguments):
                known = len(groups)
                groups[key].append(None)
                self.pairs += 1
                if len(groups) > known:
                    self.origins[id(key)] = record
        except (MemoryError, OSError):
            raise
        except Exception:  # noqa: BLE001  the job will report it
            return


def _emitted_keys(call: Callable[..., Any], *arguments: Any) -> list[Any]:
    """The keys of a call's first pairs. All pairs are read first, because a record that raises is
    skipped, and its other keys may not be comparable with the rest."""
    keys = [key for key, _ in islice(call(*arguments), PAIRS_OF_RECORD_MAX)]
    for key in keys:
        hash(key)
        compare_with_itself(key)
    return keys


def _first_records(batches: Iterator[Batch]) -> Iterator[tuple[Batch, int]]:
    """The first records, each as its batch and its place there."""
    records = ((batch, index) for batch in batches for index in range(len(batch.values)))
    return islice(records, SAMPLE_RECORDS_MAX)


def choose_bounds(keys: list[Any], weights: list[int], ranges: int) -> list[Any]:
    """The first keys of ranges of about equal weight.

    There are at most ``ranges`` - 1. A key with the weight of several ranges gets its own.
    """
    ends = list(accumulate(weights))
    if not ends:
        return []
    marks = Counter(bisect_left(ends, ends[-1] * cut / ranges) for cut in range(1, ranges))
    cuts = {index + 1 for index in marks} | {index for index, count in marks.items() if count > 1}
    return [keys[cut] for cut in sorted(cuts) if 0 < cut < len(keys)]
