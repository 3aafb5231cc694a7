"""Sends the items of a loop without call limits to the workers in batches."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

from map_reduce.client.loops.batch_sizing import BATCH_S_MIN, LoopBatchSizer, choose_batch_s
from map_reduce.client.loops.dependencies import BatchDependencies
from map_reduce.client.loops.feeder import LoopInput, Outcomes
from map_reduce.client.loops.run import LoopRun
from map_reduce.errors import InputTypeError
from map_reduce.scheduling.loops.ledger import ItemOutcomes


class BatchFeeder:
    """A ``Feeder`` that sends batches, and enlarges them if the items are fast to process."""

    def __init__(self, items: LoopInput, run: LoopRun, needs: BatchDependencies) -> None:
        self._input = items
        self._run = run
        self._needs = needs
        self._sizer = LoopBatchSizer()
        self._knows_speed = False
        self._start_s = time.monotonic()

    def can_feed(self) -> bool:
        # Until the first result is received, each batch holds a single item. Fill only half of the
        # queue with such batches.
        wanted = self._run.latest.batches_wanted // (1 if self._knows_speed else 2)
        session = self._run.session
        # An engine's queue can be long and its tasks are costly, so do not fill the queue with
        # batches that are still too small.
        if session.uses_engine and self._sizer.is_growing():
            wanted = min(wanted, 2 * session.capacity()[0])
        return self._run.batches_in_flight < max(1, wanted) and self._input.can_read()

    def feed(self) -> Iterable[Outcomes]:
        start_s = time.monotonic()
        if batch := self._input.read(self._choose_size(start_s)):
            try:
                self._send(batch, time.monotonic() - start_s)
            except InputTypeError as error:
                self._input.truncate_at(self._run.items_added, error)
        return ()

    def record_outcomes(self, outcomes: ItemOutcomes) -> Iterable[Outcomes]:
        self._knows_speed = True
        self._sizer.record_outcomes(outcomes)
        return ()

    def finish(self) -> None:
        """Do nothing: this feeder has no warnings."""

    def close(self) -> None:
        """Do nothing: this feeder holds no resources."""

    def _choose_size(self, now_s: float) -> int:
        """Return the number of items for the next batch."""
        items = self._input
        latest = self._run.latest
        pacer = self._sizer
        # A failure discards the results of the whole batch, so its earlier items would have to be
        # processed again.
        if items.must_send_individually or self._run.is_inline:
            return 1
        # If batches were shorter than a round trip, workers would sit idle waiting for the network.
        batch_s = max(choose_batch_s(now_s - self._start_s), latest.round_trip_s)
        size = pacer.size(batch_s)
        if items.length is None:
            return size
        # Batches shrink near the end, so that all slots finish together. They keep a minimum size,
        # because each batch has a fixed cost.
        remaining = items.length - items.count
        size_min = pacer.size(max(BATCH_S_MIN, latest.round_trip_s) / 4)
        half_per_slot = remaining // (2 * latest.slots)
        return min(size, max(half_per_slot, size_min))

    def _send(self, batch: list[Any], read_s: float) -> None:
        """Send a batch.

        If an item cannot be pickled, send the items before it and raise InputTypeError.
        """
        half = len(batch) // 2
        try:
            size_bytes = self._run.add(batch, self._needs, self._sizer.item_s)
        except InputTypeError:
            if not half:
                raise
            # Nothing was sent. Bisect the batch to isolate the bad item, whose error ends the
            # recursion.
            self._send(batch[:half], read_s / 2)
            self._send(batch[half:], read_s / 2)
        else:
            self._sizer.record_sent(len(batch), size_bytes, read_s)
