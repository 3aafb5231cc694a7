"""Sends the items of a loop in batches, if it has no rate or concurrency limits."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

from map_reduce.client.items.feeding import LoopInput, Outcomes
from map_reduce.client.items.needs import ItemNeeds
from map_reduce.client.items.pacing import BATCH_S_MIN, BatchPacer, choose_batch_s
from map_reduce.client.items.run import LoopRun
from map_reduce.errors import InputTypeError
from map_reduce.loops.ledger import ItemOutcomes


class BatchFeeder:
    """A ``Feeder`` whose batches grow if their items are quick."""

    def __init__(self, items: LoopInput, run: LoopRun, needs: ItemNeeds) -> None:
        self._input = items
        self._run = run
        self._needs = needs
        self._pacer = BatchPacer()
        self._knows_speed = False
        self._start_s = time.monotonic()

    def can_feed(self) -> bool:
        wanted = self._run.latest.batches_wanted // (1 if self._knows_speed else 2)
        return self._run.batches_in_flight < max(1, wanted) and self._input.can_read()

    def feed(self) -> Iterable[Outcomes]:
        start_s = time.monotonic()
        if batch := self._input.read(self._choose_size(start_s)):
            try:
                self._send(batch, time.monotonic() - start_s)
            except InputTypeError as error:
                self._input.end_before(self._run.items_added, error)
        return ()

    def note(self, outcomes: ItemOutcomes) -> Iterable[Outcomes]:
        self._knows_speed = True
        self._pacer.note_outcomes(outcomes)
        return ()

    def finish(self) -> None:
        """It has no warnings."""

    def close(self) -> None:
        """It holds nothing."""

    def _choose_size(self, now_s: float) -> int:
        items, latest, pacer = self._input, self._run.latest, self._pacer
        # A failure loses the results of its batch, so earlier items would be called again.
        if items.must_go_singly or self._run.is_inline:
            return 1
        size = pacer.size(max(choose_batch_s(now_s - self._start_s), latest.round_trip_s))
        if items.length is None:
            return size
        left = items.length - items.count  # shorter batches, so that all slots end together
        least = pacer.size(max(BATCH_S_MIN, latest.round_trip_s) / 4)
        return min(size, max(left // (2 * latest.slots), least))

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
