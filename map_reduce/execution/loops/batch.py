"""Provides the functions with which a map attempt processes a batch of a loop's items.

The batch's length was chosen from the size of earlier results. If its own results turn out to be
much larger, the attempt returns the remaining items unprocessed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from map_reduce import reducers
from map_reduce.counters import PerTask, TaskFunction, no_final_pairs
from map_reduce.execution.loops.function import LoopFunction, seed_path_of_item
from map_reduce.execution.outputs.item_writers import ItemWriter
from map_reduce.execution.step_failures import StepFailure
from map_reduce.execution.tracking.early_results import EarlyResults
from map_reduce.execution.tracking.order_check import find_check
from map_reduce.execution.tracking.progress import ProgressTracker, TraceRecord
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.work import MapWork, StartAttempt
from map_reduce.plan.labels import StepLabel
from map_reduce.util.running_task import running_task
from map_reduce.util.size_meter import SizeMeter

PICKLED_BYTES_MAX = 8 << 20
"""An attempt stops starting new items once its pickled results exceed this size."""

UNPICKLED_BYTES_MAX = 32 << 20
"""An attempt stops starting new items once its results awaiting pickling exceed this size."""


def select_for_batch(
    loop: LoopFunction, order: StartAttempt, tracker: ProgressTracker
) -> LoadedFunctions:
    """Return the functions for an attempt that processes a batch of a loop's items."""
    if tracker.note is not None:
        tracker.note = partial(_trace_with_label, tracker.note, loop.label)
    function = _prepare_function(loop, tracker)
    limit = _ResultLimit(tracker)
    mapper = _ItemMap(function, loop.label, limit)
    if isinstance(order.work, MapWork) and order.work.sends_early_results:
        tracker.early_results = EarlyResults(order.attempt)
        mapper.finished = tracker.early_results.results
    writer = partial(_LimitedWriter, limit)
    return LoadedFunctions(mapper, reducers.first, None, step=loop.label, open_writer=writer)


class _ResultLimit:
    """Releases an attempt's remaining items when its results become too large."""

    def __init__(self, tracker: ProgressTracker) -> None:
        self._tracker = tracker
        self._meter = SizeMeter()

    def measure(self, result: Any) -> int:
        """Sample the size of a result, and return the number of results until the next sample."""
        self._meter.add(result)
        if self._meter.size_bytes > UNPICKLED_BYTES_MAX:
            self._release_remaining()
        return self._meter.stride

    def record_pickled(self, size_bytes: int) -> None:
        """Record that all results so far have been pickled, with a total size of ``size_bytes``."""
        self._meter = SizeMeter()
        if size_bytes > PICKLED_BYTES_MAX:
            self._release_remaining()

    def _release_remaining(self) -> None:
        self._tracker.window.release(time.monotonic(), is_full=True)


class _LimitedWriter(ItemWriter):
    """A writer that reports the size of the pickled results to a :class:`_ResultLimit`."""

    def __init__(self, limit: _ResultLimit, path: Path, digests: bool) -> None:
        super().__init__(path, digests=digests)
        self._limit = limit

    def flush(self) -> None:
        super().flush()
        self._limit.record_pickled(self.encoded_bytes)


class _ItemMap(PerTask):
    """A map function that calls a loop's function, and emits ``(None, result)`` for each item.

    Attributes:
        finished: if not None, collects the results until an item fails or the attempt restarts.
    """

    def __init__(
        self, function: Callable[[Any], Any], label: StepLabel, limit: _ResultLimit
    ) -> None:
        self.finished: list[Any] | None = None
        self._function = function
        self._label = label
        self._limit = limit
        # The number of results until the next size sample.
        self._countdown = 1

    def begin(self) -> TaskFunction:
        if self.finished:
            self.finished = None
        return TaskFunction(lambda _, item: self._map((), [item]), no_final_pairs, self._map)

    def _map(self, keys: Iterable[Any], items: Iterable[Any]) -> Iterator[tuple[None, Any]]:
        function = self._function
        countdown = self._countdown
        for item in items:
            try:
                result = function(item)
            except BaseException as error:
                self.finished = None
                if running_task().hand_over_record(error):
                    return
                raise StepFailure(self._label, item, error) from error
            if self.finished is not None:
                self.finished.append(result)
            # Measuring each result would slow quick calls down. At zero, measure() takes a sample
            # and returns the distance to the next one.
            countdown = countdown - 1 or self._limit.measure(result)
            yield None, result
        self._countdown = countdown


def _prepare_function(loop: LoopFunction, tracker: ProgressTracker) -> Callable[[Any], Any]:
    """Return the loop's function, with its seeding and its order check."""
    function = loop.function if loop.seeder is None else partial(_call_seeded, loop, tracker)
    check = find_check(loop.function) if loop.checks_order else None
    return function if check is None else check.wrap(function, function)


def _call_seeded(loop: LoopFunction, tracker: ProgressTracker, item: Any) -> Any:
    """Seed the random number generators, and call the loop's function for an item.

    The seed depends on the item's number, so the results do not depend on batch sizes.
    """
    assert loop.seeder is not None
    loop.seeder.prepare(loop.function, seed_path_of_item(tracker.locate()[2]))
    return loop.function(item)


def _trace_with_label(
    note: TraceRecord, label: StepLabel, phase: str, position: int, where: str, record: str
) -> None:
    note(phase, position, f"{where}, in {label.text}", record)
