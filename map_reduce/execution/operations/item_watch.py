"""Selects the items of a step's generators that are checked for changes (``item_window.py``).

A check takes several microseconds, which is longer than many steps. So the generator's code
(``analysis/generator_code.py``) selects the items. An error always needs an observed change.

===============================================  =================================================
after a ``yield``, the code                      checked items
===============================================  =================================================
can complete an item that a step has read        all
can change it otherwise, or reuse a held item    all, until 128 have shown that this does no harm
does none of these                               the first 16, and then samples at growing gaps
===============================================  =================================================
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from itertools import chain, groupby, islice
from types import GeneratorType
from typing import Any

from map_reduce.analysis.generator_code import find_facts
from map_reduce.execution.operations.item_window import Consumer, ItemWindow
from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.util.job_local import JobLocal
from map_reduce.util.record_clock import task_setup

ITEMS_PER_SAMPLE = 16

HARMLESS_ITEMS = 128
"""Number of immutable items, or of items after an allowed change, that lead to sampling."""

GAP_MAX = 1 << 15
"""Maximum number of items or calls between two samples, which then cost about 2 ns per item."""

_call_gaps: JobLocal[Counter[Any]] = JobLocal(Counter)
"""The gap between sampled calls, by the generator's code. It outlasts a task, whose samples could
otherwise make its records so slow that all tasks stay short."""


class ItemWatch:
    """Watches the generators of one step in one task.

    Args:
        name: the name of the step's function in messages.

    Attributes:
        window: the window of the running generator, if the steps are working on a checked item.
        has_changed: whether a generator has changed an item in a way that is allowed.
    """

    def __init__(self, name: str, consumer: Consumer) -> None:
        self.window: ItemWindow | None = None
        self.has_changed = False
        self._name = name
        self._consumer = consumer
        self._harmless_items = 0
        self._is_mutable = False
        self._calls_to_skip = 0
        # A function can return another kind of generator for each item. These kinds are sampled.
        self._sampled_codes: set[Any] = set()
        self._call: _Lookahead | None = None

    def watch(self, items: Iterator[Any]) -> Iterator[Any]:
        """Return one call's items. The steps must finish each before they take the next."""
        if self._calls_to_skip and getattr(items, "gi_code", None) in self._sampled_codes:
            self._calls_to_skip -= 1
            return items
        return chain.from_iterable(self._iter_runs(items))

    def hold(self, result: Any) -> None:
        """Record that the holder keeps a result of the steps."""
        if (window := self.window) is not None:
            self._harmless_items += self.has_changed
            if type(result) not in SCALARS:
                window.hold(result)

    def hold_all(self, results: Iterable[Any]) -> Iterator[Any]:
        """Yield the steps' results to the holder."""
        for result in results:
            if self.window is not None:
                self.hold(result)
            yield result

    def check_last_item(self) -> None:
        """Resume a generator that can complete its open item, because the task may stop here."""
        if (window := self.window) is None or not window.facts.can_complete:
            return
        assert self._call is not None
        if not self._call.is_ahead:
            window.close()
            self._call.read_ahead()
            window.finish()

    def _iter_runs(self, items: Iterator[Any]) -> Iterator[Iterable[Any]]:
        window = ItemWindow(self._name, self._consumer)
        call = _Lookahead(items)
        gap = ITEMS_PER_SAMPLE
        while not call.is_finished:
            yield self._check_items(call, window, is_first=gap == ITEMS_PER_SAMPLE)
            if not call.is_finished:
                gap = min(GAP_MAX, 4 * gap)
                yield islice(call.items, gap)
        self._schedule_call(items, window)

    def _check_items(self, call: _Lookahead, window: ItemWindow, is_first: bool) -> Iterator[Any]:
        """Yield the items of one sample, and the item after it."""
        counts_items = not (self._consumer.has_steps and self._consumer.is_held)
        try:
            for number, item in enumerate(call):
                if not number and is_first:
                    with task_setup():
                        window.facts = find_facts(call.source)
                # Samples become rare, so they must not make the first records look slow.
                with nullcontext() if window.facts.can_change else task_setup():
                    window.open(item)
                self.has_changed |= window.has_changed
                if number >= ITEMS_PER_SAMPLE and not self._needs_all_items(window):
                    window.pause()
                    self.window = None
                    yield item
                    return
                self._is_mutable |= window.is_mutable
                self._harmless_items += (self.has_changed and counts_items) or not self._is_mutable
                self.window, self._call = window, call
                yield item
                if not call.is_ahead:
                    window.close()
            window.finish()
            self.has_changed |= window.has_changed
        finally:
            if self._call is call:
                self.window = self._call = None

    def _needs_all_items(self, window: ItemWindow) -> bool:
        facts = window.facts
        if window.suspects and self._consumer.has_steps:
            return True
        is_undecided = self._harmless_items < HARMLESS_ITEMS
        if self._consumer.has_steps:
            return facts.can_change and (is_undecided or (facts.can_complete and self._is_mutable))
        # The holder waits for additions, so only reuse can do harm in a few items.
        return facts.changes_directly and facts.has_own_use and is_undecided

    def _schedule_call(self, items: Iterator[Any], window: ItemWindow) -> None:
        """Choose the next call to sample, after a sampled one has finished."""
        code = getattr(items, "gi_code", None)
        if self._needs_all_items(window):
            self._sampled_codes.discard(code)
        # The facts are missing if the generator had no items.
        elif window.has_items or code in self._sampled_codes:
            self._sampled_codes.add(code)
            gaps = _call_gaps.get()
            self._calls_to_skip = gaps[code] // 4
            gaps[code] = min(GAP_MAX, 2 * gaps[code] + 1)


class _Lookahead:
    """Iterates over a generator, and can resume it before the next item is requested."""

    def __init__(self, source: Iterator[Any]) -> None:
        self.source = source
        # ``chain`` ensures that the source is not advanced again after it is exhausted.
        self.items = chain(source)
        self.is_ahead = False
        self.is_finished = False
        self._following: list[Any] = []
        self._error: Exception | None = None

    def __iter__(self) -> Iterator[Any]:
        for item in self.items:
            yield item
            while self.is_ahead:
                self.is_ahead = False
                if self._error is not None:
                    raise self._error
                if self._following:
                    yield self._following.pop()
        self.is_finished = True

    def read_ahead(self) -> None:
        """Resume the generator. Its item or error waits until the next item is requested."""
        self.is_ahead = True
        try:
            self._following += islice(self.items, 1)
        except Exception as error:  # noqa: BLE001  __iter__ raises it
            self._error = error


def watch_generator(result: Any, name: str) -> Any:
    """Return an iterator over a generator's items for a caller that turns them into a list.

    Any other result is returned unchanged.
    """
    if type(result) not in (GeneratorType, groupby):
        return result
    return ItemWatch(name, Consumer()).watch(result)
