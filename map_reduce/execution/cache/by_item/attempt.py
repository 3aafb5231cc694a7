"""Gives an attempt's functions their memos, and passes the new results to the node."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

import msgspec
from msgspec.structs import replace

from map_reduce.execution.cache.by_item.fused_results import FusedResults
from map_reduce.execution.cache.by_item.memo import STATE, AttemptLog, ItemMemo, Losses
from map_reduce.execution.cache.by_item.sites import ItemFunction, Site, replace_functions
from map_reduce.execution.calls.journal import JournalWriter
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.counting import CountingMap
from map_reduce.fingerprints.stage_items import StageDigester
from map_reduce.messages.cache import CachedFunction, ItemCachePlan
from map_reduce.messages.item_cache import (
    JOURNAL_FILE,
    RESULTS_FILE,
    RUN_IDS_FILE,
    NewResults,
    UseRecord,
)
from map_reduce.messages.work import MapOutput, Outcome, ReduceOutput
from map_reduce.pickling import PROCESS
from map_reduce.plan import plan
from map_reduce.util.job_local import JobLocal
from map_reduce.util.user_warnings import join_warnings

FLUSH_S = 1.0
FLUSH_BYTES = 4 << 20
"""New results are passed to the node after this time, or at this size."""

_latest_job: dict[str, tuple[dict[CachedFunction, ItemMemo], Losses]] = {}
"""What this process keeps between the attempts of its latest job, by the job's id."""

_digesters: JobLocal[dict[int, StageDigester]] = JobLocal(lambda: defaultdict(StageDigester))
"""The digester of each fused step, by the number of its label."""


class AttemptItemCache:
    """The cache by item, as one attempt uses it.

    Args:
        counters: the attempt's counters.
        output: the attempt's output file, beside which other files are written.
    """

    def __init__(
        self,
        job_id: str,
        job_plan: ItemCachePlan,
        tracker: ProgressTracker,
        counters: dict[str, int],
        output: Path,
    ) -> None:
        if job_id not in _latest_job:
            _latest_job.clear()
        self._memos, losses = _latest_job.setdefault(job_id, ({}, Losses()))
        self._plan = job_plan
        self._functions = {(one.step, one.index): one for one in job_plan.functions}
        self._tracker = tracker
        self._output = output
        self._log = AttemptLog(tracker, counters, losses, self._flush_if_due)
        self._digesters = ExitStack()
        self._active: set[ItemMemo] = set()
        self._fused: dict[int, FusedResults] = {}
        self._flushed_s = perf_counter()
        self._waiting_bytes = 0

    @contextmanager
    def running(self) -> Iterator[AttemptItemCache]:
        """Wrap the attempt. Its results are stored even if it fails."""
        with self._digesters:
            try:
                yield self
            finally:
                self._log.channel.settle()
                self._flush()
                if self._plan.is_series and self._log.reused_ids:
                    self._hand_over(RUN_IDS_FILE, UseRecord(self._log.reused_ids))

    def wrap_operation(self, operation: plan.ItemOperation) -> plan.ItemOperation:
        """Return an operation whose functions use the cache."""
        return replace_functions(operation, partial(self._wrap, operation.label.number))

    def open_results(self, step: plan.CallItems) -> FusedResults:
        """Return the cached results of a fused ``with_column``, or of a step with ``per_item``."""
        number = step.label.number
        if number not in self._fused:
            cached = self._functions[number, 0]
            digester = _digesters.get()[number]
            self._digesters.enter_context(digester.attempt())
            tokens = self._plan.tokens

            def hand_over(name: str, path: Path) -> None:
                self._tracker.on_entry(f"{JOURNAL_FILE}{cached.key}-{name}", path)

            journal = JournalWriter(self._output.with_name("journal"), tokens, hand_over)
            self._fused[number] = FusedResults(step, cached, tokens, digester, self._log, journal)
        return self._fused[number]

    @property
    def is_storable(self) -> bool:
        """Whether the attempt's output can be cached."""
        return self._log.is_storable

    def wrap_job_map(self, function: ItemFunction) -> ItemFunction:
        """Return a job's map function, which now uses the cache."""
        if isinstance(function, CountingMap):
            return CountingMap(self.wrap_job_map(function.map))
        return self.time_obstructed(0, self._wrap(0, Site(0, function, expands=True)))

    def time_obstructed(self, step: int, function: ItemFunction) -> ItemFunction:
        """Measure a step whose calls cannot be reused, so that a warning follows if it is slow."""
        own = (one for one in self._plan.functions if one.step == step and one.obstacle)
        if (cached := next(own, None)) is None:
            return function

        def call(*arguments: Any) -> Any:
            start_s = perf_counter()
            result = function(*arguments)
            self._log.losses.add(cached.name, cached.obstacle, perf_counter() - start_s)
            return result

        return call

    def end_partial_output(self) -> list[int]:
        """Return the ids of the results in a partial output. Call this before it is stored."""
        self._flush()
        used, self._log.used_ids = self._log.used_ids, []
        return used

    def finish(self, outcome: Outcome) -> Outcome:
        """Add the number of reused results, and the warnings, to a successful outcome."""
        if not isinstance(outcome, MapOutput | ReduceOutput):
            return outcome
        # The last results can reveal that a function has state.
        self._flush()
        log = self._log
        warnings = [*log.losses.list_warnings(), *log.warnings]
        tally = replace(
            outcome.tally,
            warnings=join_warnings(outcome.tally.warnings, warnings),
            uncertain=int(outcome.tally.uncertain or not log.is_storable),
            answers=log.found_ids.get_attempt_ids(),
            file_change=max((one.files.change for one in self._fused.values()), default=""),
        )
        counts = replace(outcome.counts, results_reused=len(log.reused_ids) + log.found_count)
        return replace(outcome, tally=tally, counts=counts)

    def _wrap(self, step: int, site: Site) -> Callable[..., Any]:
        cached = self._functions.get((step, site.position))
        if cached is None or cached.obstacle:
            return site.function
        if cached not in self._memos:
            self._memos[cached] = ItemMemo(cached, self._plan.tokens, site.function)
        memo = self._memos[cached]
        if memo not in self._active:
            self._active.add(memo)
            self._digesters.enter_context(memo.digester.attempt())
        return memo.wrap(site.function, self._log, expands=site.expands)

    def _flush_if_due(self, size_bytes: int) -> None:
        self._waiting_bytes += size_bytes
        if self._waiting_bytes >= FLUSH_BYTES or perf_counter() - self._flushed_s >= FLUSH_S:
            self._flush()

    def _flush(self) -> None:
        log = self._log
        for memo, results in log.new.items():
            name = memo.cached.name
            if memo.has_state(is_exact=True):
                log.losses.add(name, STATE, log.losses.saved_s.pop(name, 0.0))
            elif PROCESS.can_cache_results():
                new = NewResults(memo.cached.key, memo.list_tokens(), results)
                self._hand_over(RESULTS_FILE + os.urandom(8).hex(), new)
        log.new.clear()
        for fused in self._fused.values():
            fused.journal.flush()
        self._flushed_s = perf_counter()
        self._waiting_bytes = 0

    def _hand_over(self, name: str, value: object) -> None:
        path = self._output.with_name("items")
        path.write_bytes(msgspec.msgpack.encode(value))
        self._tracker.on_entry(name, path)
