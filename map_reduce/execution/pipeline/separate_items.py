"""Lets an item fail alone after a join or a ``rebalance()`` that does not end its stage.

The steps before such a *border* are generators, which an error of a later step leaves intact. So
only the later steps begin again, with the next item. The plan and its cache keys stay the same.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from traceback import clear_frames
from typing import Any

from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.pipeline.fusion import ITEMS_AT_FIRST, ItemChain, choose_length
from map_reduce.execution.skipping.buffer_limit import HoldingLimit
from map_reduce.execution.skipping.record_steps import ItemSkipper, count_other_items
from map_reduce.execution.step_failures import StepFailure


def separate(rest: ItemChain, skipper: ItemSkipper, expands: bool) -> ItemChain:
    """Return a chain that goes on after an item for which ``rest`` fails, if the skipper agrees.

    Args:
        expands: whether an item can fail after it has given results, so that these have to wait.
    """
    border = _Border(rest, skipper)

    def many(items: Iterable[Any]) -> Iterator[Any]:
        must_wait = skipper.check or (expands and skipper.rule != "closed")
        return border.hold_results(items) if must_wait else border.stream_results(items)

    return rest._replace(many=many)


class _Border:
    def __init__(self, rest: ItemChain, skipper: ItemSkipper) -> None:
        self._rest = rest
        self._skipper = skipper
        self._steps = {count.label.number for count in rest.counts}
        self._counters: dict[str, int] = {}  # as they were before the current item

    def stream_results(self, items: Iterable[Any]) -> Iterator[Any]:
        remaining = self._note_counters(items)
        while True:
            try:
                yield from self._rest.many(remaining)
                return
            except StepFailure as failed:
                if failed.label.number not in self._steps:  # it is that of an earlier step
                    raise
                self._skip_or_raise(failed, count_other_items(failed, self._rest.counts))

    def hold_results(self, items: Iterable[Any]) -> Iterator[Any]:
        many = self._rest.many
        length = min(ITEMS_AT_FIRST, self._skipper.limit or ITEMS_AT_FIRST)
        for item in self._note_counters(items):
            try:
                stream = many((item,))
                held = [*islice(stream, length)]
                results = held if len(held) < length else self._hold_more(held, stream)
                if self._skipper.check:
                    self._skipper.check(held)
            except StepFailure as failed:
                self._skip_or_raise(failed, count_other_items(failed, self._rest.counts))
            except UserCodeFailure as failure:
                self._skip_or_raise(failure, 0)
            else:
                yield from results

    def _hold_more(self, held: list[Any], stream: Iterator[Any]) -> Iterable[Any]:
        """Return all results of an item. If too many would wait, a later error is its record's."""
        length = ITEMS_AT_FIRST
        limit = HoldingLimit(self._skipper.limit)
        while not limit.is_reached(len(held), held[-1]):
            start_s = time.perf_counter()
            if not (some := [*islice(stream, length)]):
                return held
            held += some
            length = choose_length(some, start_s)
        return chain(held, stream)

    def _note_counters(self, items: Iterable[Any]) -> Iterator[Any]:
        counters = self._skipper.counters
        for item in items:
            if counters or self._counters:
                self._counters = counters.copy()
            yield item

    def _skip_or_raise(self, failed: BaseException, items_lost: int) -> None:
        """Skip the current item and take back its counts, if that is possible."""
        skipper = self._skipper
        if not skipper.skip(failed, items_lost):
            raise failed
        clear_frames(failed.__traceback__)  # the later steps end, and add up their items
        skipper.counters.clear()
        skipper.counters.update(self._counters)
