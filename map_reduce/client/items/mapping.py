"""Implements ``server.map``: a pipeline of one step, whose results stream.

The items go to an open run (``open_run.py``) a little ahead of the loop that takes the results. A
cache, limits for calls and a share of bad records need jobs that know their input (``windows.py``).
"""

from __future__ import annotations

import contextlib
import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from functools import partial
from itertools import chain, islice, repeat
from typing import Any

from msgspec.structs import replace

from map_reduce.calls import is_async
from map_reduce.client.inputs.items.chunking import stable_items
from map_reduce.client.inputs.items.snapshots import PROBED_ITEMS
from map_reduce.client.inputs.kinds import ItemInput
from map_reduce.client.items.open_run import ItemResults, OpenRun
from map_reduce.client.items.pacing import BatchPacer
from map_reduce.client.pipeline import collection
from map_reduce.client.pipeline.arguments import check_function, name_call
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.client.pipeline.runner import PipelineRunner
from map_reduce.client.progress import JobProgress
from map_reduce.client.progress_bar import ProgressBar
from map_reduce.errors import ConfigError, InputTypeError
from map_reduce.execution.pipeline import plan, spreading
from map_reduce.job import Options, check_options

BATCHES_PER_SLOT = 4
"""So many batches can lack results: workers find the next one while the script is busy."""

BATCH_S_MIN, BATCH_S_MAX, BATCH_SHARE = 0.03, 0.25, 0.05
"""A batch takes a share of the time that the run has taken so far, within bounds."""

WAITING_BYTES_MAX = 256 << 20
"""No items are added while results of this size wait for a slow one before them."""

RESULT_BYTES = 64
"""About what a result takes in memory besides its data."""

REPEATED_BYTES_MIN = 1 << 20
"""A smaller array travels with each batch."""

BAR_S = 0.2
"""How often the progress bar is drawn while no result arrives."""


def map_items(
    runner: PipelineRunner,
    function: Callable[..., Any],
    iterables: Sequence[Iterable[Any]],
    ordered: bool,
    options: Options | None,
    limits: Mapping[str, Any],
) -> Iterator[Any]:
    """Check the arguments at once, and return the results; see :meth:`ServerInterface.map`."""
    name = name_call("map", check_function("map", function, can_be_async=True))
    length = _count_items(iterables)
    if len(iterables) > 1:
        spread = spreading.await_with if is_async(function) else spreading.call_with
        iterables, arrays = _take_repeated_arrays(iterables)
        function = partial(spread, function, arrays)
    options = without_time_limit(options)

    def build(data: ItemInput, options: Options, calls_spent: int = 0) -> collection.Pipeline[Any]:
        mapped = collection.read(runner, data, options).map(function, **limits)
        step: Any = replace(mapped._step, name=name)
        if calls_spent:
            policy = replace(step.operation.policy, calls_spent=calls_spent)
            step = replace(step, operation=replace(step.operation, policy=policy))
        return collection.Pipeline(runner, step, options)

    empty = build(ItemInput((), keyed=False, length=length), options)
    calls = getattr(empty._step, "operation", None)
    policy = calls.policy if isinstance(calls, plan.CallItems) else None
    if policy is not None or options.cache or (options.skip and options.skip.share is not None):
        from map_reduce.client.items import windows

        def start(data: ItemInput, options: Options, calls_spent: int) -> PipelineHandle[Any]:
            return build(data, options, calls_spent)._start_for_loop(name)

        # Only the cache lets a job know the answers of an earlier one.
        is_one_job = bool(policy and policy.dedupe and not options.cache)
        if is_one_job and not any(isinstance(iterable, Sized) for iterable in iterables):
            raise ConfigError(
                f"{name}: dedupe=True needs all items at once, and these have no length; pass "
                "list(items), or options=Options(cache=True)"
            )
        rate_per_s = policy.rate_per_s if policy else 0.0
        loop = windows.WindowLoop(start, options, length, rate_per_s, is_one_job=is_one_job)
        new_bar = partial(windows.WindowBar, name, runner.show_progress, length)
        # The cache knows calls by their items, and other results by their chunks. A longer list
        # changes its last chunk, so chunks are as short as they can be.
        chunk_items = runner.session.cluster.items_per_chunk if policy else 1
        return loop.results(iterables, chunk_items, new_bar, ordered)
    run = OpenRun(partial(empty._start_for_loop, name, is_open=True))
    items, bar = _zip_items(iterables), ProgressBar(name, runner.show_progress)
    return _MapLoop(run, items, length, runner.session.capacity()[0], bar).results(ordered)


def without_time_limit(options: Options | None) -> Options:
    """Return the options with no limit for the time of calls, unless they set one."""
    options = Options() if options is None else check_options(options)
    return replace(options, timeout_s=math.inf) if options.timeout_s is None else options


def _count_items(iterables: Sequence[Iterable[Any]]) -> int | None:
    """Return the number of calls, if it is known. Raises InputTypeError if there are no items."""
    if not iterables:
        raise InputTypeError("map needs the items after the function: server.map(function, items)")
    lengths = []
    for iterable in iterables:
        if not (hasattr(iterable, "__iter__") or hasattr(iterable, "__getitem__")):
            raise InputTypeError(
                f"map needs a list or another iterable of items, not {type(iterable).__name__}"
            )
        if isinstance(iterable, Sized):
            with contextlib.suppress(OverflowError):  # a range can be longer than any index
                lengths.append(len(iterable))
    return min(lengths) if len(lengths) == len(iterables) else None


def _take_repeated_arrays(
    iterables: Sequence[Iterable[Any]],
) -> tuple[list[Iterable[Any]], dict[int, Any]]:
    """Return the iterables without the large arrays of ``itertools.repeat``, and these arrays by
    their places. They travel once, with the function."""
    others, arrays = list(iterables), {}
    array_type = getattr(sys.modules.get("numpy"), "ndarray", None)
    for place, iterable in enumerate(iterables):
        if type(iterable) is repeat:
            for value in islice(iterable, 1):
                others[place] = chain([value], iterable)
                is_plain = type(value) is array_type and not value.dtype.hasobject
                if is_plain and value.nbytes >= REPEATED_BYTES_MIN:
                    arrays[place], others[place] = value, ("<array>" for _ in others[place])
    return others, arrays


def _zip_items(iterables: Sequence[Iterable[Any]]) -> Iterator[Any]:
    iterators = [stable_items(iterable, singly=True) for iterable in iterables]
    return iterators[0] if len(iterators) == 1 else zip(*iterators, strict=False)


class _MapLoop:
    """Feeds a run and hands its results out, in the thread of the user's loop."""

    def __init__(
        self, run: OpenRun, items: Iterator[Any], length: int | None, slots: int, bar: ProgressBar
    ) -> None:
        self._run = run
        self._items: Iterator[Any] | None = items  # None after the last one
        self._length = length
        self._slots = slots
        self._bar = bar
        self._pacer = BatchPacer()
        self._input_error: Exception | None = None
        self._waiting_bytes = 0
        self._items_done = 0
        self._start_s = 0.0

    def results(self, ordered: bool) -> Iterator[Any]:
        """Yield the results. An error of the input is raised after those of the items before it."""
        self._start_s = time.monotonic()
        waiting: dict[int, ItemResults] = {}
        wanted = 0
        with self._bar, contextlib.closing(self._run):
            while self._items is not None or self._run.batches_in_flight:
                waiting.update((results.first, results) for results in self._advance())
                while waiting and (wanted in waiting or not ordered):
                    results = waiting.pop(wanted if ordered else next(iter(waiting)))
                    wanted = results.end
                    self._waiting_bytes -= _memory_of(results)
                    self._bar.make_room()
                    yield from results.values
        if self._input_error is not None:
            raise self._input_error

    def _advance(self) -> list[ItemResults]:
        """Add items, and wait for results."""
        timeout_s = BAR_S if self._bar.is_shown else None
        while self._items is not None and self._has_room():
            if (read_s := self._add_batch(self._items)) > BATCH_S_MIN and self._has_room():
                timeout_s = min(read_s, BAR_S)  # the results need not wait for a slow input
                break
        arrived = self._run.receive(timeout_s) if self._run.batches_in_flight else []
        for results in arrived:
            self._pacer.note_results(results)
            self._items_done += results.end - results.first
            self._waiting_bytes += _memory_of(results)
        self._show_progress()
        return arrived

    def _has_room(self) -> bool:
        has_memory = self._waiting_bytes < WAITING_BYTES_MAX
        return has_memory and self._run.batches_in_flight < BATCHES_PER_SLOT * self._slots

    def _add_batch(self, items: Iterator[Any]) -> float:
        """Send the next items. Returns how long it took to get them."""
        start_s = time.monotonic()
        batch_s = min(max(BATCH_S_MIN, BATCH_SHARE * (start_s - self._start_s)), BATCH_S_MAX)
        size = self._pacer.size(batch_s) if self._run.items_added >= PROBED_ITEMS else 1
        if self._length is not None:  # shorter batches at the end, so that all slots end together
            left = self._length - self._run.items_added
            size = min(size, max(left // (2 * self._slots), self._pacer.size(BATCH_S_MIN / 4)))
        batch: list[Any] = []
        try:
            batch += islice(items, size)
        except Exception as error:  # noqa: BLE001  the user's iterable can raise anything
            self._input_error = error
        read_s = time.monotonic() - start_s
        if len(batch) < size:
            self._items = None
        if batch:
            try:
                self._send(batch, read_s)
            except InputTypeError as error:
                self._items, self._input_error = None, error
        return read_s

    def _send(self, batch: list[Any], read_s: float) -> None:
        """If an item cannot be pickled, send those before it, and raise InputTypeError."""
        first, half = self._run.items_added, len(batch) // 2
        try:
            self._pacer.note_sent(len(batch), self._run.add(batch), read_s)
            return
        except InputTypeError:
            if not half or self._run.items_added > first:
                raise
        self._send(batch[:half], read_s / 2)
        self._send(batch[half:], read_s / 2)

    def _show_progress(self) -> None:
        elapsed_s = time.monotonic() - self._start_s
        self._bar.show(JobProgress.of_items(self._items_done, self._length, elapsed_s))


def _memory_of(results: ItemResults) -> int:
    return results.size_bytes + RESULT_BYTES * len(results.values)
