"""Skips bad items individually after a join or a ``rebalance()`` in the middle of a stage.

The steps before such a *boundary* are generators, which survive an error in a later step. Only the
later steps have to be restarted, with the next item. The plan and its cache keys are unaffected.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from traceback import clear_frames
from typing import Any

from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.operations.chunk_size import ITEMS_AT_FIRST, choose_length
from map_reduce.execution.operations.fusion import ItemChain
from map_reduce.execution.operations.record_steps import ItemSkipper, estimate_sibling_items
from map_reduce.execution.skipping.buffer_limit import BufferLimit
from map_reduce.execution.step_failures import StepFailure


def isolate_item_failures(rest: ItemChain, skipper: ItemSkipper, expands: bool) -> ItemChain:
    """Return a chain that continues after ``rest`` fails for an item, if the skipper allows it.

    Args:
        expands: whether an item can fail after producing results, which must then be buffered.
    """
    border = _SkipBoundary(rest, skipper)

    def many(items: Iterable[Any]) -> Iterator[Any]:
        must_wait = skipper.check or (expands and skipper.rule != "closed")
        return border.buffer_results(items) if must_wait else border.stream_results(items)

    return rest._replace(many=many)


class _SkipBoundary:
    def __init__(self, rest: ItemChain, skipper: ItemSkipper) -> None:
        self._rest = rest
        self._skipper = skipper
        self._steps = {count.label.number for count in rest.counts}
        # A snapshot of the user's counters from before the current item.
        self._counters: dict[str, int] = {}

    def stream_results(self, items: Iterable[Any]) -> Iterator[Any]:
        remaining = self._snapshot_counters(items)
        while True:
            try:
                yield from self._rest.many(remaining)
                return
            except StepFailure as failed:
                # A failure in a step before the boundary is not handled here.
                if failed.label.number not in self._steps:
                    raise
                self._skip_or_raise(failed, estimate_sibling_items(failed, self._rest.counts))

    def buffer_results(self, items: Iterable[Any]) -> Iterator[Any]:
        many = self._rest.many
        length = min(ITEMS_AT_FIRST, self._skipper.limit or ITEMS_AT_FIRST)
        for item in self._snapshot_counters(items):
            try:
                stream = many((item,))
                held = [*islice(stream, length)]
                results = (
                    held if len(held) < length else self._buffer_remaining_results(held, stream)
                )
                if self._skipper.check:
                    self._skipper.check(held)
            except StepFailure as failed:
                self._skip_or_raise(failed, estimate_sibling_items(failed, self._rest.counts))
            except UserCodeFailure as failure:
                self._skip_or_raise(failure, 0)
            else:
                yield from results

    def _buffer_remaining_results(self, held: list[Any], stream: Iterator[Any]) -> Iterable[Any]:
        """Buffer the remaining results of an item, and return all of its results.

        Results beyond the buffer limit are streamed, so an error among them fails the whole record.
        """
        length = ITEMS_AT_FIRST
        limit = BufferLimit(self._skipper.limit)
        while not limit.is_reached(len(held), held[-1]):
            start_s = time.perf_counter()
            if not (some := [*islice(stream, length)]):
                return held
            held += some
            length = choose_length(some, start_s)
        return chain(held, stream)

    def _snapshot_counters(self, items: Iterable[Any]) -> Iterator[Any]:
        counters = self._skipper.counters
        for item in items:
            if counters or self._counters:
                self._counters = counters.copy()
            yield item

    def _skip_or_raise(self, failed: BaseException, items_lost: int) -> None:
        """Skip the current item and roll back its counter updates. Raise if it is not skipped."""
        skipper = self._skipper
        if not skipper.skip(failed, items_lost):
            raise failed
        # Clearing the frames closes the later steps' generators, which then update their item
        # counts.
        clear_frames(failed.__traceback__)
        skipper.counters.clear()
        skipper.counters.update(self._counters)
