"""Runs the later steps on a generator's items, and notices if the generator completes them later.

The steps get each item at its ``yield``. Their results wait until the generator has continued::

    items     │ 1  2  3 … n │ n+1          the window, and the item that starts the next window
    results   │ waiting     │              passed on, or discarded if the items have been completed

After a discard, items are held back until the generator has released them, for the rest of the
task. The steps then run a second time for the window's items. So results are discarded only if
nobody can notice that: the steps must have no side effects, counters or state, and must not have
changed their items. And the generator must have no further use for the changed objects. In any
other case, and if a change is unclear, the run warns instead.

A task with a limit must not advance a generator for nothing. Its windows have one item, whose
results wait only if the task needs more results anyway. They are discarded only if the completed
item gives other results, because holding items back costs one more step of the generator.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain, islice
from typing import Any, NamedTuple

from map_reduce.analysis.generator_code import GeneratorFacts, find_facts
from map_reduce.execution.operations.changed_items import (
    ITEMS_PER_SAMPLE,
    forget_if_reused,
    read_and_watch,
    warn_of_lost_object,
    warn_of_missed_change,
    warn_of_open_item,
)
from map_reduce.execution.operations.chunk_size import LIST_BYTES_MAX, choose_length, estimate_bytes
from map_reduce.execution.operations.item_window import WATCHED_ITEMS_MAX, ItemWindow, Verdict
from map_reduce.execution.operations.outlines import Parts, are_alike, iter_changes, outline_parts
from map_reduce.execution.operations.record_steps import ItemStream, StepCount
from map_reduce.execution.shuffle.values_in_use import (
    find_indices_containing,
    find_mutable_objects,
    objects_in_use,
)
from map_reduce.execution.step_failures import StepFailure

FIRST_SAMPLES = 4
"""Number of consecutive calls with items that are sampled at the start of a task."""

WINDOW_ITEMS_MAX = 256

WINDOW_S_MAX = 0.05
"""Time after which a window ends. It limits the memory of objects that hide their size."""

ITEM_S_MAX = 1.0
"""Time after which the results of a single item stop waiting."""

GAP_MAX = 1 << 16
"""Maximum number of items or calls between two samples of a generator that can change its items."""

RETAINED_OBJECTS_MAX = 1 << 14
"""Maximum number of objects that are checked when a generator that retains them has finished."""


class LaterSteps(NamedTuple):
    """The steps after a generator that finish each item before they take the next.

    Attributes:
        counts: the item counters of these steps and of the holder.
        can_repeat: returns whether nobody can notice a second run of the steps on some objects.
    """

    run: ItemStream
    counts: tuple[StepCount, ...] = ()
    can_repeat: Callable[[Iterable[Any]], bool] = lambda _: False


class Demand(NamedTuple):
    """Describes a call whose steps must run only for the results that the holder takes.

    Attributes:
        results: the number of results that the holder is sure to take.
        generator: the function's results, as it has returned them.
        can_pass_failure: whether the generator can advance after a step has failed. That would add
            a call to a run that skips the bad record and succeeds.
    """

    results: int = 0
    generator: Any = None
    can_pass_failure: bool = False


class _Attempt:
    """One run of the later steps on the items of a window.

    Attributes:
        following: the item after the window, or nothing if the generator has finished.
        failure: the error of the generator or of a step that has ended the window.
        must_stand: whether the results cannot be discarded, as when the holder has some of them.
        has_hidden_change: whether a deep outline has shown a change by the generator.
    """

    def __init__(self, window: ItemWindow, counts: tuple[StepCount, ...]) -> None:
        self.window = window
        self.items: list[Any] = []
        self.results: list[Any] = []
        self.passed_on: list[Any] = []
        self.following: list[Any] = []
        self.failure: StepFailure | None = None
        self.is_full = False
        self.must_stand = False
        self.has_hidden_change = False
        self.start_s = time.perf_counter()
        self.items_out = [count.items_out for count in counts]
        self.skipper = counts[0].skipper if counts else None
        self.earlier_bad_items = len(self.skipper.bad_items) if self.skipper else 0

    @property
    def has_bad_items(self) -> bool:
        """Whether a step has skipped an item. Like ``failure``, that ends the window."""
        return self.skipper is not None and len(self.skipper.bad_items) > self.earlier_bad_items


class StepRunner:
    """Passes the items of one step's generators through the later steps.

    Args:
        is_held: whether the holder keeps the steps' results.

    Attributes:
        calls_to_skip: the number of calls before the next sample. The caller can count them down
            and run the steps itself, which is faster for short generators.
    """

    def __init__(self, count: StepCount, steps: LaterSteps, *, is_held: bool) -> None:
        self._count = count
        self._steps = steps
        self._is_held = is_held
        self._facts = GeneratorFacts()
        # The first change decides how the task treats all later items.
        self._verdict = Verdict.UNCHANGED
        self._holds_back = False
        self._watches_all = False
        self._watched_items = 0
        self._samples = 0
        self._calls_to_sample = 0
        self._gap = ITEMS_PER_SAMPLE
        self.calls_to_skip = 0
        # The number of the current call's results that the holder is still sure to take.
        self._needed = 0

    def run(self, items: Iterator[Any], demand: Demand | None = None) -> Iterator[Any]:
        """Return the steps' results for the items of one call."""
        if self.calls_to_skip:
            self.calls_to_skip -= 1
            return self._steps.run(items)
        return chain.from_iterable(self._iter_runs(items, demand))

    def _iter_runs(self, items: Iterator[Any], demand: Demand | None) -> Iterator[Iterable[Any]]:
        is_exact = demand is not None
        self._needed = sys.maxsize if demand is None else demand.results
        is_sampled = self._calls_to_sample <= 0
        self._calls_to_sample -= 1
        following = [*islice(items, 1)]
        if not following:
            return
        # A function can return another kind of generator for each of its items.
        self._facts = find_facts(items)
        self._update_watch()
        if is_sampled:
            self._schedule_sample()
        retained = ItemWindow()
        holds_back = self._holds_back and self._facts.can_complete
        if not holds_back:
            holds_back = yield from self._run_windows(items, following, retained.parts, demand)
        # A function that receives the items can start to change them late in the stream.
        while following and self._is_undecided() and not (holds_back or retained.parts):
            yield self._steps.run(_drain(following))
            yield self._steps.run(islice(items, self._widen_gap()))
            following += islice(items, 1)
            holds_back = yield from self._run_windows(items, following, retained.parts, demand)
        if not (self._watches_all or self._holds_back):
            self.calls_to_skip = max(0, self._calls_to_sample)
            self._calls_to_sample = 0
        remaining = chain(_drain(following), items) if following else items
        if holds_back:
            if is_sampled and not is_exact:
                sample = read_and_watch(remaining, ITEMS_PER_SAMPLE, self._count.label.text)
                remaining = chain(_drain(sample), remaining)
            remaining = _hold_back(remaining, self._count, is_exact)
        elif retained.parts and (self._facts.accumulates or self._verdict is not Verdict.UNCHANGED):
            remaining = chain(forget_if_reused(remaining, retained.parts), remaining)
        yield self._steps.run(remaining)
        if retained.parts:
            self._report(retained.judge(self._facts.accumulates))

    def _update_watch(self) -> None:
        """Decide whether all items are outlined, which takes far longer than most steps."""
        is_early = self._watched_items < WATCHED_ITEMS_MAX
        self._watches_all = self._is_undecided() and (self._facts.can_complete or is_early)

    def _is_undecided(self) -> bool:
        """Return whether the generator can change its items, but has not been seen to do so."""
        return self._facts.can_change and self._verdict is Verdict.UNCHANGED

    def _widen_gap(self) -> int:
        """Return the number of items or calls before the next sample of an undecided generator."""
        self._gap = min(GAP_MAX, self._gap + self._gap // 2)
        return self._gap

    def _schedule_sample(self) -> None:
        """Count a sample, and set the growing interval before the next one."""
        if self._is_undecided() and not self._watches_all:
            self._calls_to_sample = self._widen_gap()
            return
        self._samples += 1
        is_early = self._samples < FIRST_SAMPLES
        self._calls_to_sample = 0 if is_early else 8 ** (self._samples - FIRST_SAMPLES + 1)

    def _run_windows(
        self, items: Iterator[Any], following: list[Any], retained: Parts, demand: Demand | None
    ) -> Generator[Iterable[Any], None, bool]:
        """Yield the results of the watched items. Return whether the last ones were discarded.

        Args:
            following: the items that have been read, and still need the steps. It is updated.
            retained: receives the outlines of items that the generator can change much later.
        """
        is_exact = demand is not None
        window = ItemWindow()
        for item in following:
            window.open_item(item)
            del item
        total = 0
        while following and (self._watches_all or total < ITEMS_PER_SAMPLE):
            attempt = _Attempt(window, self._steps.counts)
            attempt.following = following
            yield self._fill(attempt, items, demand)
            total += len(attempt.items)
            self._watched_items += len(attempt.items)
            if self._settle(attempt, None if is_exact else retained):
                following[:0] = attempt.items
                return True
            self._update_watch()
            if attempt.following and not is_exact:
                _record_retained(attempt, retained, is_first=total == len(attempt.items))
            failure = attempt.failure
            self._needed -= len(attempt.results)
            results = _drain(attempt.results)
            window = window.start_next()
            # Drop these references, or it would look as if the generator still held the items.
            del attempt
            yield results
            if failure is not None:
                raise failure
        return False

    def _fill(
        self, attempt: _Attempt, items: Iterator[Any], demand: Demand | None
    ) -> Iterator[Any]:
        """Run the steps for a window, and yield only the results that cannot wait."""
        length = WINDOW_ITEMS_MAX if self._facts.can_complete else WATCHED_ITEMS_MAX
        length = length if self._watches_all else ITEMS_PER_SAMPLE
        # Waiting advances the generator, which a task with a limit must not do for unneeded items.
        can_wait = demand is None or (self._needed > 0 and self._expects_completion())
        stream = self._steps.run(self._feed(attempt, items, length if demand is None else 1))
        results = attempt.results
        try:
            while can_wait:
                count = len(results)
                results += islice(stream, min(count or 1, self._needed - count))
                if len(results) == count:
                    break
                size_bytes = len(results) * estimate_bytes(results[-1])
                is_large = size_bytes > LIST_BYTES_MAX
                is_slow = time.perf_counter() - attempt.start_s > ITEM_S_MAX
                # A window ends after its current item, which can have any number of results.
                is_overdue = attempt.is_full and (is_large or is_slow)
                can_wait = len(results) < self._needed and not is_overdue
                attempt.is_full |= 2 * size_bytes > LIST_BYTES_MAX or is_slow
        except StepFailure as failure:
            attempt.failure = failure
            if demand is None or demand.can_pass_failure:
                self._look_past_failure(attempt, items)
        if not can_wait:
            attempt.must_stand = True
            for result in chain(_drain([*_drain(results)]), stream):
                # The latest result is kept, to check whether the holder has a reused object.
                results[:] = [result]
                self._needed -= 1
                if demand is not None and self._needed == 0:
                    self._check_last_item(attempt.items[-1], demand.generator)
                yield result
            attempt.passed_on = [*_drain(results)]

    def _feed(self, attempt: _Attempt, items: Iterator[Any], length: int) -> Iterator[Any]:
        """Yield the items of a window, and then read the following item."""
        window = attempt.window
        following = attempt.following
        while following:
            attempt.items.append(following.pop())
            yield attempt.items[-1]
            window.close_item()
            count = len(attempt.items)
            is_deep = self._facts.can_complete and self._watched_items + count <= ITEMS_PER_SAMPLE
            hidden = outline_parts(attempt.items[-1], is_deep=True) if is_deep else {}
            _read_following(attempt, items)
            attempt.has_hidden_change |= any(iter_changes(hidden, is_deep=True))
            if count.bit_count() == 1:
                attempt.is_full |= 2 * count * estimate_bytes(attempt.items[-1]) > LIST_BYTES_MAX
            is_late = time.perf_counter() - attempt.start_s > WINDOW_S_MAX
            if count == length or attempt.is_full or is_late or attempt.has_bad_items:
                return

    def _expects_completion(self) -> bool:
        return self._watches_all and self._facts.can_complete

    def _check_last_item(self, item: Any, generator: Any) -> None:
        """Warn if a generator that will not continue could still have completed an item."""
        if not self._expects_completion():
            return
        if find_indices_containing(find_mutable_objects([item]), [generator]):
            warn_of_open_item(self._count.label.text)

    def _look_past_failure(self, attempt: _Attempt, items: Iterator[Any]) -> None:
        """Let the generator continue, because a step can have failed for an incomplete item."""
        assert attempt.failure is not None
        is_later_step = attempt.failure.label != self._count.label
        if not (is_later_step and self._expects_completion() and self._can_discard(attempt)):
            return
        if attempt.window.judge(self._facts.accumulates) in (Verdict.UNCHANGED, Verdict.COMPLETED):
            attempt.window.close_item()
            try:
                _read_following(attempt, items)
            except StepFailure:
                # The step's error came first, so it is the one that the task reports.
                attempt.must_stand = True

    def _can_discard(self, attempt: _Attempt) -> bool:
        is_untouched = not (attempt.must_stand or attempt.window.is_edited)
        is_first_change = self._verdict is Verdict.UNCHANGED
        return is_untouched and is_first_change and self._steps.can_repeat(attempt.items)

    def _settle(self, attempt: _Attempt, retained: Parts | None) -> bool:
        """Judge a window, and return whether its results are discarded.

        Args:
            retained: the outlines that are judged when the generator finishes. It is None if the
                holder can stop earlier.
        """
        window = attempt.window
        verdict = window.judge(self._facts.accumulates)
        if verdict is Verdict.UNCHANGED:
            if attempt.has_hidden_change:
                self._report(Verdict.UNCLEAR)
            return False
        is_completed = verdict is Verdict.COMPLETED and self._facts.can_complete
        discards = is_completed and self._can_discard(attempt) and self._is_final(attempt)
        if discards and retained is None and self._has_same_results(attempt):
            return False
        self._verdict = verdict
        if discards:
            self._holds_back = True
            self._reset_counts(attempt)
            # The error is part of a reference cycle, which would keep its item in use.
            attempt.failure = None
            return True
        lost = window.find_lost(attempt.results + attempt.passed_on) if self._is_held else None
        if lost is not None:
            warn_of_lost_object(self._count.label.text, lost)
        can_recur = not self._facts.can_complete and attempt.following and attempt.failure is None
        # The warning waits, because a change is no mistake if the object is yielded again.
        if retained is not None and can_recur and verdict is not Verdict.RECYCLED:
            retained |= _find_unshared(window)
        else:
            self._report(verdict)
        return False

    def _has_same_results(self, attempt: _Attempt) -> bool:
        """Return whether the steps give the same results for the completed items."""
        if attempt.failure is not None or attempt.has_bad_items:
            return False
        self._reset_counts(attempt)
        try:
            results = [*islice(self._steps.run(iter(attempt.items)), len(attempt.results) + 1)]
        except StepFailure:
            return False
        return are_alike(results, attempt.results)

    def _reset_counts(self, attempt: _Attempt) -> None:
        for count, items_out in zip(self._steps.counts, attempt.items_out, strict=True):
            count.items_out = items_out
        if attempt.skipper is not None:
            del attempt.skipper.bad_items[attempt.earlier_bad_items :]

    def _is_final(self, attempt: _Attempt) -> bool:
        """Return whether the objects that have grown are not of a kind that is yielded again."""
        if attempt.failure is not None and attempt.failure.label == self._count.label:
            return False
        # Reference counts show nothing if the generator has finished, or if an error has the item.
        if attempt.failure is not None or attempt.has_bad_items or not attempt.following:
            return True
        return not attempt.window.grown.keys() <= _find_ids_in_use(attempt)

    def _report(self, verdict: Verdict) -> None:
        if verdict in (Verdict.COMPLETED, Verdict.UNCLEAR) and not self._facts.recycles:
            warn_of_missed_change(self._count.label.text, verdict)


def _read_following(attempt: _Attempt, items: Iterator[Any]) -> None:
    attempt.following += islice(items, 1)
    for item in attempt.following:
        attempt.window.open_item(item)


def _find_ids_in_use(attempt: _Attempt) -> set[int]:
    """Return the ids of the window's objects that user code can still reach."""
    window = attempt.window
    # The search needs each reference that the attempt holds to these objects.
    outlined = (value for part, content in window.parts.values() for value in (part, *content))
    references = chain(attempt.items, attempt.results, attempt.passed_on, window.grown.values())
    return {*objects_in_use(chain(references, outlined))}


def _record_retained(attempt: _Attempt, retained: Parts, is_first: bool) -> None:
    """Keep a window's outlines, if its generator retains items and so can change them later."""
    own = _find_unshared(attempt.window)
    if is_first:
        is_retaining = bool(own) and next(iter(own)) in _find_ids_in_use(attempt)
    else:
        is_retaining = bool(retained)
    if is_retaining and len(retained) < RETAINED_OBJECTS_MAX:
        retained |= own


def _find_unshared(window: ItemWindow) -> Parts:
    return {key: outline for key, outline in window.parts.items() if key not in window.shared}


def _drain(items: list[Any]) -> Iterator[Any]:
    """Yield a list's items, and remove them, so that they do not look as if they were in use."""
    items.reverse()
    while items:
        yield items.pop()


def _hold_back(items: Iterator[Any], count: StepCount, is_exact: bool) -> Iterator[Any]:
    """Yield each item when its generator has released it."""
    held: list[Any] = []
    length = 2
    while True:
        # Reading twice as many items makes progress, even if none of them can be yielded yet.
        wanted = max(length, 2 * len(held))
        start_s = time.perf_counter()
        count.has_moved = True
        try:
            held += islice(items, wanted - len(held))
        except StepFailure:
            # A task with a limit can finish before it reaches the error.
            yield from _drain(held if is_exact else [])
            raise
        if len(held) < wanted:
            break
        length = 2 if is_exact else choose_length(held, start_s)
        finished = held[: _count_released(held)]
        del held[: len(finished)]
        yield from _drain(finished)
    yield from _drain(held)


def _count_released(items: list[Any]) -> int:
    """Return the number of items before the first one that the generator can still change."""
    in_use = objects_in_use(items)
    # An object that all items share, such as a header, would hold them back forever.
    for key in find_mutable_objects(items[:1]).keys() & find_mutable_objects(items[-1:]).keys():
        in_use.pop(key, None)
    return next(iter(find_indices_containing(in_use, items)), len(items))
