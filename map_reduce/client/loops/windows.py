"""Runs ``server.map`` as successive jobs, each on a *window* of the items.

Three cases need a job:

- a built-in map;
- the cache in a loop without call limits, where results are stored in chunks;
- call limits on an engine, which cannot deliver messages to a running attempt.

A list of typical size is a single window. Other inputs start with a small window, followed by
increasingly large ones.

The items are split into the chunks that the cache uses (``inputs/stable/item_splits.py``), and each
window consists of whole chunks. Item numbers and cache keys therefore do not depend on where the
windows end. Only one job runs at a time, so its concurrency limit holds for the whole loop.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.calls import CallPolicy
from map_reduce.client.cache.item_runs import JobSeries
from map_reduce.client.inputs.items.chunking import find_length, stable_items
from map_reduce.client.inputs.kinds import ItemInput
from map_reduce.client.inputs.stable.item_splits import stable_chunks
from map_reduce.client.loops.changed_inputs import read_on_demand, watch_for_missed_items
from map_reduce.client.pipeline import pipeline
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.client.pipeline.runner import PipelineRunner
from map_reduce.client.progress import extrapolate_progress
from map_reduce.client.reporting.per_item_hint import measure_mapping, print_per_item_hint
from map_reduce.client.reporting.progress_bar import ProgressBar, print_line
from map_reduce.client.reporting.summary import RunSummary
from map_reduce.errors import BadRecordsError, ConfigError
from map_reduce.job import Options, Skip
from map_reduce.messages import InlineItems
from map_reduce.messages.jobs import ItemProgress, JobStatus, Progress
from map_reduce.messages.tally import Failures
from map_reduce.util.plurals import format_count
from map_reduce.util.user_warnings import warning_scope

WHOLE_ITEMS_MAX = 100_000
"""Maximum known input length that is run as a single window, provided it fits in ``BYTES_MAX``."""

FIRST_ITEMS = 1 << 12
"""Target number of items in the first window, and the minimum target for later windows."""

GROWTH = 3
"""Target number of items in a window, as a multiple of the items in all earlier windows."""

ITEMS_MAX = 1 << 22
"""Upper bound on the target number of items in a window."""

BYTES_MAX = 128 << 20

READ_S_MIN, READ_S_MAX = 0.5, 10.0
"""Minimum and maximum time limit for reading one window.

Between these bounds, the limit equals the run's elapsed time.
"""


class MapStep(NamedTuple):
    """The map step that each window's job runs.

    ``limits`` holds the user's keyword arguments, from which ``policy`` is derived.
    """

    name: str
    function: Callable[..., Any]
    limits: Mapping[str, Any]
    policy: CallPolicy | None
    check_variables: Callable[[], None]


def map_in_windows(
    runner: PipelineRunner,
    step: MapStep,
    iterables: Sequence[Iterable[Any]],
    length: int | None,
    options: Options,
    ordered: bool,
) -> Iterator[Any]:
    """Validate the step eagerly, and return an iterator over the results."""
    name, function, limits, policy, check_variables = step
    series = JobSeries()

    def build(data: ItemInput, options: Options) -> pipeline.Pipeline[Any]:
        mapped = pipeline.read(runner, data, options).map(function, **limits)
        return pipeline.Pipeline(runner, replace(mapped._step, name=name), options)

    def start(data: ItemInput, options: Options, had_gpus: bool) -> PipelineHandle[Any]:
        check_variables()
        with series.submitting():
            handle = build(data, options)._start_iteration_run(name, had_gpus=had_gpus)
        # Each window is a job, and would repeat the warning about idle workers.
        handle._monitor.idle_watch = None
        return handle

    build(ItemInput((), keyed=False, length=length), options)
    # Deduplication needs a single job, because a job cannot see an earlier job's call results.
    is_one_job = bool(policy and policy.dedupe)
    if is_one_job and all(find_length(iterable) is None for iterable in iterables):
        raise ConfigError(
            f"{name}: on Dask, Ray and Spark, dedupe=True needs all items at once, but the input "
            "has no length; pass list(items)"
        )
    rate_per_s = policy.rate_per_s if policy else 0.0
    loop = WindowLoop(start, options, length, rate_per_s, is_one_job=is_one_job)
    new_bar = partial(WindowBar, name, runner.show_progress, length)
    # Appending to a list invalidates its last cached chunk, so keep chunks as short as possible.
    chunk_items = runner.session.cluster.items_per_chunk if policy else 1
    on_end = watch_for_missed_items(name, iterables, reads_ahead=False)
    return loop.results(iterables, chunk_items, new_bar, ordered, on_end)


class WindowBar(ProgressBar):
    """A progress bar that spans all of a loop's windows, and prints a single summary."""

    def __init__(self, name: str, shown: bool | None, length: int | None) -> None:
        super().__init__(name, shown)
        self.window = range(0)
        self._length = length
        self._start_s = time.monotonic()
        self._summary = RunSummary()
        self.suggests_per_item = False
        """Whether a window has repeated work that ``Cache(per_item=True)`` could reuse."""
        self._remapping_s = 0.0

    def show(self, progress: Progress) -> None:
        window = self.window
        own = progress.items or ItemProgress()
        done = window.start + min(len(window), (progress.stages or [progress])[-1].records)
        items = ItemProgress(done, self._length or 0, Failures(self._summary.failed) + own.failures)
        item_s = None
        if progress.left is not None and done < window.stop:
            # Use the job's own estimate, which reflects its recent throughput and excludes cached
            # items.
            item_s = progress.left.likely_s / (window.stop - done)
        super().show(extrapolate_progress(items, time.monotonic() - self._start_s, item_s))

    def add_job(self, job: JobStatus, time_s: float) -> None:
        """Add a window's finished job to the summary."""
        self._summary = self._summary.plus(RunSummary.of(job, time_s))
        if self.suggests_per_item:
            self._remapping_s += measure_mapping(job, time_s)
        if job.failure is not None:
            self.summarize_all(is_done=False)

    def summarize_all(self, *, is_done: bool) -> None:
        if self.is_due(time_s := time.monotonic() - self._start_s):
            print_line(self._summary._replace(time_s=time_s).describe("item", is_done=is_done))
            if is_done:
                print_per_item_hint(self._remapping_s)


class WindowLoop:
    """Reads the input window by window, runs a job for each window, and yields the results.

    Args:
        start: submits the job for a window. Its last argument is whether the loop has already used
            a GPU node.
        length: the number of items, or None if it is unknown.
        rate_per_s: the rate limit in calls per second, or 0 for no limit.
        is_one_job: whether to put all items into a single window, regardless of their size.
    """

    def __init__(
        self,
        start: Callable[[ItemInput, Options, bool], PipelineHandle[Any]],
        options: Options,
        length: int | None,
        rate_per_s: float,
        *,
        is_one_job: bool = False,
    ) -> None:
        self._start = start
        self._options = options
        self._length = length
        self._is_one_job = is_one_job
        self._pause_s = 1 / rate_per_s if rate_per_s else 0.0
        self._input_error: Exception | None = None
        self._has_more = True
        self._had_gpus = False
        self._items_read = self._skipped = 0
        # The subjects of the warnings that have already been issued.
        self._warned: set[str] = set()

    def results(
        self,
        iterables: Sequence[Iterable[Any]],
        items_per_chunk: int,
        new_bar: Callable[[], WindowBar],
        ordered: bool,
        on_end: Callable[[int], None] = lambda count: None,
    ) -> Iterator[Any]:
        """Yield the results. An exception from the input is raised after the earlier results.

        Args:
            on_end: called with the number of items after the last result.
        """
        began_s = time.monotonic()
        ended_s = -math.inf
        chunks = self._split_into_chunks(iterables, items_per_chunk)
        bar = new_bar()
        with bar:
            while window := self._read_window(chunks, time.monotonic() - began_s):
                bar.window = range(window[0].first_index, self._items_read)
                time.sleep(max(0.0, ended_s + self._pause_s - time.monotonic()))
                yield from self._run(window, bar, ordered)
                ended_s = time.monotonic()
        if self._input_error is not None:
            raise self._input_error
        on_end(self._items_read)
        bar.summarize_all(is_done=True)

    def _split_into_chunks(
        self, iterables: Sequence[Iterable[Any]], items_per_chunk: int
    ) -> Iterator[InlineItems]:
        sources = (
            iterable
            if type(iterable) in (list, tuple, range)
            else self._iterate_until_error(read_on_demand(iterable))
            for iterable in iterables
        )
        items = stable_items(*sources)
        data = ItemInput(items, keyed=False, length=self._length, is_stable=True)
        return self._iterate_until_error(stable_chunks(data, items_per_chunk))

    def _iterate_until_error(self, items: Iterable[Any]) -> Iterator[Any]:
        try:
            for item in items:  # noqa: UP028  `yield from` would close the user's file or generator
                yield item
        except Exception as error:  # noqa: BLE001  the user's iterable can raise anything
            self._input_error = self._input_error or error

    def _read_window(self, chunks: Iterator[InlineItems], elapsed_s: float) -> list[InlineItems]:
        first = self._items_read
        skip = self._options.skip
        end = first + min(max(FIRST_ITEMS, GROWTH * first), ITEMS_MAX)
        deadline_s = time.monotonic() + min(max(READ_S_MIN, elapsed_s), READ_S_MAX)
        if self._length is not None and self._length <= WHOLE_ITEMS_MAX:
            end = WHOLE_ITEMS_MAX + 1
            deadline_s = math.inf
        elif skip is not None and skip.share not in (None, 1):
            # A fractional skip limit is meaningless for a few items, so wait for a full window.
            deadline_s = math.inf
        window = []
        size_bytes = 0
        for chunk in chunks:
            window.append(chunk)
            self._items_read += chunk.count
            size_bytes += len(chunk.data)
            is_full = self._items_read >= end or size_bytes >= BYTES_MAX
            if (is_full or time.monotonic() > deadline_s) and not self._is_one_job:
                break
        else:
            self._has_more = False
        return window

    def _run(self, window: list[InlineItems], bar: WindowBar, ordered: bool) -> Iterator[Any]:
        options = self._options
        skip = self._options.skip
        is_whole = not (self._has_more or bar.window.start)
        if skip is not None and skip.share != 1 and not is_whole:
            options = replace(options, on_bad_record=Skip(up_to=self._remaining_skip_count(skip)))
        data = ItemInput((), keyed=False, length=len(bar.window), chunks=window)
        with warning_scope(self._warned):
            handle = self._start(data, options, self._had_gpus)
        handle._share_warnings(self._warned)
        handle._summarize = bar.add_job
        bar.suggests_per_item |= handle._suggests_per_item
        try:
            yield from handle._stream(handle._stream_parts(None, ordered, bar))
            self._skipped += handle.skipped_total
            # A job whose results all came from the cache has run no task.
            if options.gpus_per_worker and handle._monitor.status().progress.map_tasks_done:
                self._had_gpus = True
        except BadRecordsError as error:
            if options is not self._options:
                error.args = (
                    f"on_bad_record is '{skip}', and the loop skipped "
                    f"{format_count(self._skipped, 'item')} before item {bar.window.start:,}. "
                    f"In the next {len(bar.window):,}: {error}",
                )
            raise
        finally:
            handle.release()

    def _remaining_skip_count(self, skip: Skip) -> int:
        """Return how many more items the loop can skip.

        A fractional limit applies to all items or, if their number is unknown, to those read so
        far.
        """
        of_share = int((skip.share or 0) * (self._length or self._items_read))
        return max(0, (skip.up_to or of_share) - self._skipped)
