"""Feeds items to the run of a ``server.map`` and yields its results, in the user's thread.

Items are read slightly ahead of the results that the user has consumed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Any, NamedTuple

from map_reduce.client.loops.batch_sizing import BATCH_S_MIN
from map_reduce.client.loops.context import LoopContext
from map_reduce.client.loops.feeder import Feeder, LoopInput, Outcomes, ReusedResults
from map_reduce.client.loops.run import LoopRun
from map_reduce.client.loops.skip_limit import SkipLimit
from map_reduce.client.reporting.progress_bar import ProgressBar
from map_reduce.job import Job
from map_reduce.scheduling.jobs.retries import MEMORY_WARNING_SUBJECT
from map_reduce.system import signals
from map_reduce.util.user_warnings import prepare_warning, warn

WAITING_BYTES_MAX = 256 << 20
"""Maximum size of the results that wait for a slow consumer or for an earlier item's result.

At this limit, no items are added, and only items that precede the buffered results are started.
"""

TAKEN_BYTES_MIN = 1 << 20
"""Size of consumed results to accumulate before reporting them to the run, unless memory is low."""

INPUT_WAIT_S_MAX = 3.0
"""Time for which a blocked input can delay results or earlier items before the loop warns."""

FEED_S_MAX = 0.2
"""Maximum time spent adding items before the loop checks for results."""

BAR_REFRESH_S = 0.2
"""Interval at which the progress bar is redrawn while the loop waits for results."""


class StartedRun(NamedTuple):
    """A newly started run, its feeder, and the subjects of the warnings issued during startup."""

    run: LoopRun
    feeder: Feeder
    warned: set[str]


class MapLoop:
    """The state of one ``server.map`` call, which feeds its items and yields their results.

    Args:
        start: starts the run. It is called only if the input has at least one item.
        default: the result for a skipped item, or ``...`` to omit skipped items.
    """

    _run: LoopRun
    _feeder: Feeder
    _warned: set[str]

    def __init__(
        self,
        context: LoopContext,
        job: Job,
        items: LoopInput,
        start: Callable[[], StartedRun],
        default: Any,
    ) -> None:
        self._context = context
        self._name = job.name
        self._input = items
        self._start = start
        self._default = default
        self._bar = ProgressBar(job.name, context.show_progress)
        skip = job.options.skip
        self._skips = None if skip is None else SkipLimit(skip, items.length)
        self._waiting: dict[int, Outcomes] = {}  # keyed by the number of the first item
        self._waiting_bytes = 0
        self._items_done = 0
        # The first item numbers of consumed outcomes that have not been reported to the run yet.
        self._taken: list[int] = []
        self._taken_bytes = 0
        self._items_fed = 0
        self._warn_of_input: Callable[[str], None] | None = None

    def results(self, ordered: bool) -> Iterator[Any]:
        """Yield the results. An exception from the input is raised after the earlier results."""
        with closing(self._input):
            if not self._input.is_empty():
                self._run, self._feeder, self._warned = self._start()
                with closing(self._feeder), closing(self._run):
                    self._watch_input()
                    try:
                        with self._bar:
                            yield from self._yield_results(ordered)
                    finally:
                        if (failed := self._run.last_state) is not None:
                            self._bar.summarize(failed, failed.progress.elapsed_s, "item")
                    state = self._run.finish()
                    self._feeder.finish()
                if state is not None:
                    # The run can still fail at the end, for example if the last batch has too many
                    # counters.
                    if state.failure is not None:
                        raise self._run.fail(state.failure)
                    self._context.report_end(state, self._warned)
        if self._input.error is not None:
            raise self._input.error
        self._input.on_end(self._input.count)

    def _watch_input(self) -> None:
        self._input.on_readable = self._run.wake
        self._warn_of_input = prepare_warning()
        self._run.watch(self._check_input)

    def _check_input(self) -> None:
        """Interrupt a slow read, and warn once if the input delays results or earlier items.

        This runs in the driver's thread, because the user's thread can be blocked in the input.
        """
        items = self._input
        items.interrupt_slow_read()
        is_blocking = self._run.has_outcomes or items.current_item_count > self._items_fed
        if is_blocking and items.reading_s > INPUT_WAIT_S_MAX and self._warn_of_input:
            warn_of_input = self._warn_of_input
            self._warn_of_input = None
            warn_of_input(
                f"{self._name} has waited {INPUT_WAIT_S_MAX:g} seconds for its input to yield the "
                "next item, and cannot return results until then. If the input is slow, or waits "
                "for these results, pass read_in_thread=True to server.map"
            )

    def _yield_results(self, ordered: bool) -> Iterator[Any]:
        items = self._input
        run = self._run
        skips = self._skips
        waiting = self._waiting
        has_default = self._default is not ...
        next_number = 0
        while items.has_more or self._items_done < items.count:
            self._feed_and_wait()
            while waiting and (next_number in waiting or not ordered):
                outcomes = waiting.pop(next_number) if ordered else waiting.pop(next(iter(waiting)))
                next_number = outcomes.end
                self._record_consumed_outcomes(outcomes)
                self._bar.erase()
                if skips is not None and (count := skips.count(outcomes, has_default)) is not None:
                    # Too many items were skipped. As in a plain loop, the results before the error
                    # are still yielded.
                    yield from self._list_results(outcomes)[:count]
                    raise run.fail(skips.describe())
                yield from self._list_results(outcomes)
        if skips is not None and items.error is None:
            # Check again, because the limit can be a fraction of the length, and an iterator's
            # length is known only now.
            skips.length = items.count
            if skips.is_exceeded:
                raise run.fail(skips.describe())

    def _record_consumed_outcomes(self, outcomes: Outcomes) -> None:
        size_bytes = outcomes.memory_bytes
        self._waiting_bytes -= size_bytes
        self._taken_bytes += size_bytes
        self._taken.append(outcomes.first)
        if self._taken_bytes >= TAKEN_BYTES_MIN:
            self._report_consumed_outcomes()

    def _report_consumed_outcomes(self) -> None:
        self._run.record_taken(self._taken)
        self._taken = []
        self._taken_bytes = 0

    def _list_results(self, outcomes: Outcomes) -> list[Any]:
        if isinstance(outcomes, ReusedResults):
            return outcomes.values
        results = self._run.unpickle(outcomes)
        if self._default is not ...:
            # The numbers are in ascending order, so all earlier positions are filled before each
            # insertion.
            for number in outcomes.left_out:
                results.insert(number - outcomes.first, self._default)
        return results

    def _feed_and_wait(self) -> None:
        """Add items, and wait for outcomes."""
        # The ledger counts consumed results against the memory limit until they are reported. It
        # could therefore hold back the very task that this thread is about to wait for.
        if self._taken and self._waiting_bytes + self._taken_bytes >= WAITING_BYTES_MAX:
            self._report_consumed_outcomes()
        run = self._run
        timeout_s = self._feed()
        expects_update = self._items_done < self._input.count or self._input.is_awaited
        if expects_update or run.latest.is_failing or timeout_s == 0:
            # In inline mode, the user's function runs during the wait, and can print.
            if run.is_inline:
                self._bar.erase()
            elif timeout_s != 0:
                self._bar.restore()
            for outcomes in run.receive(timeout_s):
                self._buffer_outcomes([outcomes])
                self._buffer_outcomes(self._feeder.record_outcomes(outcomes))
        self._warn_of_memory_pressure()
        self._bar.show(run.progress)

    def _warn_of_memory_pressure(self) -> None:
        """Warn while the user can still avoid repeated calls. A loop can also be endless."""
        subject = MEMORY_WARNING_SUBJECT
        if subject not in self._warned and (text := self._run.get_warning(subject)):
            self._warned.add(subject)
            self._bar.erase()
            warn(text, subject=subject)

    def _feed(self) -> float | None:
        """Add items while there is capacity, and return how long to wait for outcomes."""
        deadline_s = time.monotonic() + FEED_S_MAX
        while self._has_capacity():
            start_s = time.monotonic()
            done = self._items_done
            # Reading the input can run user code, which can print.
            self._bar.erase()
            self._buffer_outcomes(self._feeder.feed())
            self._items_fed = self._input.count
            # Results that needed no worker, such as cached ones, can be yielded immediately.
            if self._items_done > done:
                return 0.0
            if (taken_s := time.monotonic() - start_s) > BATCH_S_MIN and self._has_capacity():
                # The input is slow, so check for results before reading more of it.
                return min(taken_s, BAR_REFRESH_S)
            if start_s > deadline_s:
                return 0.0
        return BAR_REFRESH_S if self._bar.is_shown else signals.TURN_S

    def _has_capacity(self) -> bool:
        has_memory = self._waiting_bytes < WAITING_BYTES_MAX and self._run.has_memory_for_items
        return has_memory and not self._run.latest.is_failing and self._feeder.can_feed()

    def _buffer_outcomes(self, received: Iterable[Outcomes]) -> None:
        for outcomes in received:
            self._waiting[outcomes.first] = outcomes
            self._items_done += outcomes.end - outcomes.first
            self._waiting_bytes += outcomes.memory_bytes
