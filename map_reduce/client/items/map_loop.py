"""Feeds the run of a ``server.map`` and hands its results out, in the thread of the user's loop.

Items are read a little ahead of the results that the loop has taken.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from map_reduce.client.inputs.items.snapshots import PROBED_ITEMS
from map_reduce.client.items.context import LoopContext
from map_reduce.client.items.needs import ItemNeeds
from map_reduce.client.items.pacing import BATCH_S_MIN, BatchPacer, choose_batch_s
from map_reduce.client.items.run import LoopRun
from map_reduce.client.items.skips import SkipLimit
from map_reduce.client.progress import JobProgress
from map_reduce.client.progress_bar import ProgressBar
from map_reduce.errors import InputTypeError
from map_reduce.job import Job
from map_reduce.loops.ledger import ItemOutcomes
from map_reduce.system import signals

WAITING_BYTES_MAX = 256 << 20
"""No items are added while results of this size wait for a slow one before them."""

RESULT_BYTES, BATCH_BYTES = 64, 256
"""About what a result and a batch take in memory besides their data."""

BAR_S = 0.2
"""How often the progress bar is drawn while no result arrives."""


class LoopItems(NamedTuple):
    """The input of a loop.

    Attributes:
        length: the number of items, if it is known.
        start_singly: whether each of the first ``PROBED_ITEMS`` is a batch.
        go_singly: whether each item is a batch.
    """

    items: Iterator[Any]
    length: int | None
    start_singly: bool
    go_singly: bool


class StartedRun(NamedTuple):
    """A run, what its batches need, and the subjects of the warnings that its start has raised."""

    run: LoopRun
    needs: ItemNeeds
    told: set[str]


class MapLoop:
    """One use of ``server.map``.

    Args:
        start: is called when there is a first item.
    """

    _run: LoopRun

    def __init__(
        self, context: LoopContext, job: Job, given: LoopItems, start: Callable[[], StartedRun]
    ) -> None:
        self._context = context
        self._given = given
        self._start = start
        self._bar = ProgressBar(job.name, context.show_progress)
        skip = job.options.skip
        self._skips = None if skip is None else SkipLimit(skip, given.length)
        self._pacer = BatchPacer()
        self._has_more = True
        self._input_error: Exception | None = None
        self._waiting_bytes = self._items_done = 0
        self._start_s = 0.0

    def results(self, ordered: bool) -> Iterator[Any]:
        """Yield the results. An error of the input is raised after those of the items before it."""
        self._start_s = time.monotonic()
        if first := self._read(1):
            self._run, self._needs, told = self._start()
            try:
                with self._bar:
                    self._add(first, 0.0)
                    del first
                    yield from self._hand_out(ordered)
                state = self._run.finish()
            finally:
                self._run.close()
            if state is not None:
                if state.failure is not None:  # such as too many counters in the last batch
                    raise self._run.fail(state.failure)
                self._context.tell_end(state, told)
        if self._input_error is not None:
            raise self._input_error

    def _hand_out(self, ordered: bool) -> Iterator[Any]:
        run, skips = self._run, self._skips
        waiting: dict[int, ItemOutcomes] = {}
        wanted = 0
        while self._has_more or self._items_done < run.items_added:
            waiting.update((outcomes.first, outcomes) for outcomes in self._advance())
            while waiting and (wanted in waiting or not ordered):
                outcomes = waiting.pop(wanted) if ordered else waiting.pop(next(iter(waiting)))
                wanted = outcomes.end
                self._waiting_bytes -= _memory_of(outcomes)
                self._bar.make_room()
                if skips is not None and (count := skips.count(outcomes)) is not None:
                    yield from run.unpickle(outcomes)[:count]
                    raise run.fail(skips.describe())
                yield from run.unpickle(outcomes)
        if skips is not None and self._input_error is None:
            skips.length = run.items_added
            if skips.is_exceeded:
                raise run.fail(skips.describe())

    def _advance(self) -> list[ItemOutcomes]:
        """Add items, and wait for outcomes."""
        run, timeout_s = self._run, BAR_S if self._bar.is_shown else signals.TURN_S
        while self._has_more and self._has_room():
            if (read_s := self._add_batch()) > BATCH_S_MIN and self._has_room():
                timeout_s = min(read_s, BAR_S)  # the results need not wait for a slow input
                break
        is_awaited = self._items_done < run.items_added or run.latest.is_failing
        arrived = run.receive(timeout_s) if is_awaited else []
        for outcomes in arrived:
            self._pacer.note_outcomes(outcomes)
            self._items_done += outcomes.end - outcomes.first
            self._waiting_bytes += _memory_of(outcomes)
        if self._bar.is_shown:
            elapsed_s = time.monotonic() - self._start_s
            self._bar.show(JobProgress.of_items(self._items_done, self._given.length, elapsed_s))
        return arrived

    def _has_room(self) -> bool:
        run = self._run
        has_memory = self._waiting_bytes < WAITING_BYTES_MAX and not run.latest.is_failing
        wanted = run.latest.batches_wanted
        if not (self._items_done or self._given.go_singly):  # until their speed is known
            wanted //= 2
        return has_memory and run.batches_in_flight < wanted

    def _add_batch(self) -> float:
        """Send the next items. Returns how long it took to get them."""
        start_s = time.monotonic()
        batch = self._read(self._choose_size(start_s))
        read_s = time.monotonic() - start_s
        if batch:
            self._add(batch, read_s)
        return read_s

    def _choose_size(self, now_s: float) -> int:
        given, run, pacer = self._given, self._run, self._pacer
        if given.go_singly or (given.start_singly and run.items_added < PROBED_ITEMS):
            return 1
        size = pacer.size(max(choose_batch_s(now_s - self._start_s), run.latest.round_trip_s))
        if given.length is None:
            return size
        left = given.length - run.items_added  # shorter batches, so that all slots end together
        least = pacer.size(max(BATCH_S_MIN, run.latest.round_trip_s) / 4)
        return min(size, max(left // (2 * run.latest.slots), least))

    def _read(self, size: int) -> list[Any]:
        batch: list[Any] = []
        try:
            batch += islice(self._given.items, size)
        except Exception as error:  # noqa: BLE001  the user's iterable can raise anything
            self._input_error = error
        self._has_more = len(batch) == size
        return batch

    def _add(self, batch: list[Any], read_s: float) -> None:
        try:
            self._send(batch, read_s)
        except InputTypeError as error:
            self._has_more, self._input_error = False, error

    def _send(self, batch: list[Any], read_s: float) -> None:
        """If an item cannot be pickled, send those before it, and raise InputTypeError."""
        half = len(batch) // 2
        try:
            size_bytes = self._run.add(batch, self._needs, self._pacer.item_s)
        except InputTypeError:
            if not half:
                raise
            self._send(batch[:half], read_s / 2)
            self._send(batch[half:], read_s / 2)
        else:
            self._pacer.note_sent(len(batch), size_bytes, read_s)


def _memory_of(outcomes: ItemOutcomes) -> int:
    return len(outcomes.results) + BATCH_BYTES + RESULT_BYTES * (outcomes.end - outcomes.first)
