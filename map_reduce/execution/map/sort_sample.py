"""Maps a sample of the input, to choose the key ranges for a job that sorts.

In a job that sorts, a partition is a range of keys rather than of hashes::

    bounds            "f"          "m"          "t"
    partitions   0     │     1      │     2      │     3
    keys         … "e" │ "f" … "lz" │ "m" … "sz" │ "t" …

The *bounds* come from an input sample that a worker maps before the job starts
(:func:`sample_bounds`), and are part of the job's specification. They only affect load balancing:
any bounds produce the same result. A map task sorts its keys and splits them at the bounds. A
reduce task receives its keys as consecutive sorted runs, which Python's sort merges very quickly,
and then reduces the keys in order. The partitions are ordered, and so are their reduce tasks and
the parts of the result.

``util/ordering.py`` defines the order. Keys that tie without being equal fall into the same range,
and keep the order of a sequential run, because a map task's sort is stable and its keys precede
those of later tasks.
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
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.shuffle.groups import Groups
from map_reduce.execution.shuffle.ranges import UnsortableKeys, compare_with_itself
from map_reduce.execution.shuffle.serialization import dump_lists
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.execution.user_code.lifecycle import start_task
from map_reduce.messages.work import BOUNDS_BYTES_MAX, Sampled
from map_reduce.pickling.working_folder import restore_folder
from map_reduce.system import signals
from map_reduce.util.ordering import IncomparableError, in_order

SAMPLE_S_MAX = 1.0
"""Time after which sampling stops, provided that at least one key has been found."""

MAPPING_S_MAX = 1.5
"""Time after which sampling interrupts a running map call, because the client is waiting."""

SAMPLE_PAIRS_MAX = 1 << 16

SAMPLE_RECORDS_MAX = 4096
"""Maximum number of records that are sampled from each input."""

PAIRS_PER_RECORD_MAX = 1 << 12

RecordCallback = Callable[[int, Batch, int], object]
"""Callback before a record is mapped. It receives the input number, the batch and the index."""


def sample_bounds(
    inputs: Sequence[Iterator[Batch]],
    functions: LoadedFunctions,
    ranges: int,
    begin: RecordCallback = lambda number, batch, index: None,
) -> Sampled:
    """Map some records of each input, and split their keys into ranges of roughly equal weight.

    Records that cannot be mapped are skipped, because the job itself will report them.

    Raises:
        UserCodeFailure: two keys cannot be compared.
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
    except Exception:  # noqa: BLE001  The job itself will report keys that cannot be pickled.
        return Sampled(b"", 0, limit.is_over)
    return Sampled(pickled, len(bounds), limit.is_over)


class _SampleTimeout(BaseException):
    """Interrupts user code at the time limit. ``except Exception`` does not catch it."""


class _TimeLimit:
    """A signal handler that records the timeout, and raises only if user code is running."""

    is_over = False
    _is_in_user_code = False

    def __call__(self, *_: object) -> None:
        self.is_over = True
        if self._is_in_user_code:
            raise _SampleTimeout

    def call_interruptibly(self, call: Callable[..., list[Any]], *arguments: Any) -> list[Any]:
        """Call a function, and let the time limit interrupt it with _SampleTimeout."""
        self._is_in_user_code = True
        try:
            return call(*arguments)
        finally:
            self._is_in_user_code = False


@contextmanager
def _time_limit(limit_s: float) -> Iterator[_TimeLimit]:
    """Yield a time limit that fires after ``limit_s``. Outside the main thread, it never fires."""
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
    """Map the sample, and return its groups and the source record of each key.

    Each group has one placeholder value per pair. The records are indexed by ``id(key)``.
    """
    sampled = _SampledPairs(limit)
    tasks: dict[int, TaskFunction] = {}  # input number -> map function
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
                tasks[number] = start_task(map)
            sampled.take(
                batch.values[index], tasks[number].call, batch.keys[index], batch.values[index]
            )
        for task in tasks.values():
            if not limit.is_over:
                sampled.take("the last one", task.end)
    except _SampleTimeout:
        pass
    return sampled.groups, sampled.origins


def _round_robin(inputs: Sequence[Iterator[Batch]]) -> Iterator[tuple[int, Batch, int]]:
    """Yield (input number, batch, index) for the inputs' records, in round-robin order."""
    for records in zip_longest(*(_first_records(batches) for batches in inputs)):
        for number, record in enumerate(records):
            if record:
                yield number, *record


class _SampledPairs:
    """Accumulates the keys that map emits for a sample, and the source record of each key."""

    def __init__(self, limit: _TimeLimit) -> None:
        self.groups = Groups()
        self.origins: dict[int, Any] = {}
        self.pairs = 0
        self._limit = limit

    def take(self, record: Any, call: Callable[..., Any], *arguments: Any) -> None:
        """Call the map function for a record, and add the emitted keys. Raises _SampleTimeout."""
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
        except Exception as error:  # noqa: BLE001  The job itself will report the error.
            restore_folder(error)


def _emitted_keys(call: Callable[..., Any], *arguments: Any) -> list[Any]:
    """Return the keys of the first pairs that a call emits.

    The keys are collected before any is used. A record that raises is skipped entirely, because its
    other keys may not be comparable with the rest.
    """
    keys = [key for key, _ in islice(call(*arguments), PAIRS_PER_RECORD_MAX)]
    for key in keys:
        hash(key)
        compare_with_itself(key)
    return keys


def _first_records(batches: Iterator[Batch]) -> Iterator[tuple[Batch, int]]:
    """Return an iterator of (batch, index) for an input's first records."""
    records = ((batch, index) for batch in batches for index in range(len(batch.values)))
    return islice(records, SAMPLE_RECORDS_MAX)


def choose_bounds(keys: list[Any], weights: list[int], ranges: int) -> list[Any]:
    """Return the keys that split the sorted ``keys`` into ranges of roughly equal weight.

    Each bound is the first key of a range, and there are at most ``ranges - 1`` bounds. A key that
    outweighs several ranges gets a range of its own.
    """
    ends = list(accumulate(weights))
    if not ends:
        return []
    marks = Counter(bisect_left(ends, ends[-1] * cut / ranges) for cut in range(1, ranges))
    cuts = {index + 1 for index in marks} | {index for index, count in marks.items() if count > 1}
    return [keys[cut] for cut in sorted(cuts) if 0 < cut < len(keys)]
