"""Sends a loop's items to call streams, for loops with call limits.

    input ──▶ digest ──▶ equal to an earlier item? ──▶ in the cache? ──▶ a call stream
                               │ (with dedupe)              │
                               └────────▶ results ◀─────────┘

An item is sent to a worker only if the script finds no existing result for it (``loop_cache.py``).
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

from map_reduce.client.inputs.items.snapshots import restore
from map_reduce.client.loops.dependencies import BatchDependencies
from map_reduce.client.loops.feeder import READ_BYTES_MAX, LoopInput, Outcomes, ReusedResults
from map_reduce.client.loops.run import CallItem, LoopRun
from map_reduce.errors import InputTypeError
from map_reduce.scheduling.loops.ledger import ItemOutcomes
from map_reduce.util.size_meter import SizeMeter

if TYPE_CHECKING:
    from map_reduce.client.loops.dedupe import DuplicateItemTracker
    from map_reduce.client.loops.loop_cache import LoopCache, ReadItem
    from map_reduce.execution.calls.cached_results import CacheQuery, FoundCallResult

GROUP_ITEMS_MAX = 1024
"""Maximum number of items that are looked up together. ``READ_BYTES_MAX`` limits their size."""

GROUP_S_MAX = 0.02
"""Maximum time spent reading one group of items before it is looked up."""


class CallFeeder:
    """The ``Feeder`` for a loop with call limits.

    Args:
        cache: holds the call results of earlier runs, or is None if the loop does not use the
            cache.
        equal_items: lets equal items share a call, or is None if the loop has no ``dedupe``.
        stand_in: the result to use instead of making a call, or ``...`` to make calls normally.
    """

    def __init__(
        self,
        items: LoopInput,
        run: LoopRun,
        needs: BatchDependencies,
        cache: LoopCache | None,
        equal_items: DuplicateItemTracker | None,
        stand_in: Any,
    ) -> None:
        self._stand_in = stand_in
        self._input = items
        self._run = run
        self._needs = needs
        self._cache = cache
        self._equal_items = equal_items
        self._group: list[ReadItem] = []
        # The number of items in the last group that needed no call.
        self._calls_saved = 0

    def can_feed(self) -> bool:
        if self._equal_items is not None and self._equal_items.is_full:
            return False
        return self._count_free_capacity() > 0 and (bool(self._group) or self._input.can_read())

    def feed(self) -> Iterable[Outcomes]:
        group = self._group or self._read_group()
        found: Sequence[FoundCallResult | bytes | None] = [None] * len(group)
        if self._cache is not None and group:
            found = self._cache.look_up([question for *_, question in group if question])
        # Each range holds the calls between two cached items.
        call_ranges: list[list[CallItem]] = [[]]
        reused = []
        copies = []
        uncalled = []
        handled = copied_bytes = 0
        for (number, item, first, question), answer in zip(group, found, strict=False):
            if copied_bytes > READ_BYTES_MAX:
                break
            handled += 1
            if self._equal_items is not None and self._equal_items.is_group_dispatched(first):
                for copy in self._equal_items.copy(first, number):
                    copies.append(copy)
                    copied_bytes += len(copy.results)
            elif not (answer is None or isinstance(answer, bytes)):
                reused.append((number, first, answer))
                # A duplicate never had a call of its own, so it does not end a failure streak.
                if number == first and (call_ranges[-1] or len(call_ranges) == 1):
                    call_ranges.append([])
            elif self._stand_in is not ...:
                uncalled.append(ReusedResults(number, number + 1, [self._stand_in], 0))
            else:
                if self._cache is not None and answer is None:
                    self._cache.record_call()
                digest = answer or self._digest_for_caching(question)
                call_ranges[-1].append(CallItem(number, item, digest))
                if self._equal_items is not None:
                    self._equal_items.record_call(first, number)
        self._group = group[handled:]
        self._calls_saved = handled - sum(map(len, call_ranges))
        for index, calls in enumerate(call_ranges):
            if index:
                self._run.end_call_range()
            self._send(calls)
        return [*self._reuse_cached_results(reused), *self._count_copies(copies), *uncalled]

    def record_outcomes(self, outcomes: ItemOutcomes) -> Iterable[Outcomes]:
        if self._cache is not None:
            self._cache.evictions.poll()
            if outcomes.stored_id is not None:
                self._cache.record_used([outcomes.stored_id])
        copies = []
        if self._equal_items is not None:
            results = self._run.unpickle(outcomes)
            copies = self._count_copies(self._equal_items.record_outcomes(outcomes, results))
        return copies

    def finish(self) -> None:
        if self._cache is not None:
            self._cache.evictions.check()

    def close(self) -> None:
        if self._cache is not None:
            self._cache.close()
        if self._equal_items is not None:
            self._equal_items.close()

    def _count_free_capacity(self) -> int:
        return self._run.latest.batches_wanted - self._run.batches_in_flight

    def _read_group(self) -> list[ReadItem]:
        items = self._input
        cache = self._cache
        equal_items = self._equal_items
        size = min(max(self._count_free_capacity(), 2 * self._calls_saved), GROUP_ITEMS_MAX)
        if items.must_send_individually or (items.can_change and not (cache or equal_items)):
            size = 1
        group: list[Any] = []
        deadline_s = time.monotonic() + GROUP_S_MAX
        meter = SizeMeter()
        next_sample = 1
        while len(group) < size and (read := items.read(1)):
            group += read
            if len(group) == next_sample < size:
                meter.add(group[-1])
                next_sample += meter.stride
            if time.monotonic() > deadline_s or meter.size_bytes > READ_BYTES_MAX:
                break
        read_items: list[ReadItem] = []
        for number, item in enumerate(restore(group), items.count - len(group)):
            first = number if equal_items is None else equal_items.find(item, number)
            query = None if cache is None else cache.build_query(item, first)
            read_items.append((number, item, first, query))
        return read_items

    def _digest_for_caching(self, question: CacheQuery | None) -> bytes:
        if self._cache is None or question is None:
            return b""
        # If the item may have changed since the lookup, digest it again. A result must never be
        # cached under contents that the call did not see.
        return (
            self._cache.digest(question.values) if self._input.can_change else question.key.digest
        )

    def _send(self, calls: Sequence[CallItem]) -> None:
        """Send items until one cannot be pickled, and truncate the input at that item."""
        if not calls or calls[0].number >= self._input.count:
            return
        try:
            self._run.add_calls(calls, self._needs, self._cache.tokens if self._cache else ())
        except InputTypeError as error:
            if half := len(calls) // 2:
                self._send(calls[:half])
                self._send(calls[half:])
            else:
                self._input.truncate_at(calls[0].number, error)
                self._group = []

    def _reuse_cached_results(
        self, reused: Sequence[tuple[int, int, FoundCallResult]]
    ) -> list[ReusedResults]:
        """Report the items with cached results to the run, and merge adjacent ones into ranges."""
        counters: Counter[str] = Counter()
        runs: list[list[tuple[int, FoundCallResult]]] = []
        for number, first, answer in reused:
            if number >= self._input.count:
                break
            if answer.stored.counters and number == first:
                counters.update(answer.stored.counters)
            if not runs or runs[-1][-1][0] != number - 1:
                runs.append([])
            runs[-1].append((number, answer))
        if runs:
            self._run.record_reused(sum(map(len, runs)), counters)
        return [
            ReusedResults(
                run[0][0],
                run[-1][0] + 1,
                [answer.result for _, answer in run],
                sum(len(answer.stored.pickled) for _, answer in run),
            )
            for run in runs
        ]

    def _count_copies(self, copies: Sequence[ItemOutcomes]) -> list[ItemOutcomes]:
        copies = [copy for copy in copies if copy.first < self._input.count]
        if copies:
            self._run.record_copies(copies)
        return copies
