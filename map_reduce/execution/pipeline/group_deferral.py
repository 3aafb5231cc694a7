"""Lets a task leave the steps on its groups, or after a ``flat_map``, to the next stage.

A task can release only whole partitions or records. In the next stage, each item is a record, which
any worker can take. So a task *defers* the steps in two cases:

- It has few groups, and the plan is eager. They are deferred before the first call, because the
  next stage cannot start until that call has returned.
- The steps after a ``flat_map`` or a ``rebalance()`` have proven slow.

Deferred items are stored among the finished results, so the order stays the same. The task runs the
steps itself from the first item that a copy cannot replace: one that is not plain data, or that
shares a mutable object with another item. It also runs them for each item that its generator still
refers to. The earlier steps' own code has no side effects (``planning/deferred_groups.py``). A
method of their record could have some, so the record must be plain data too.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sized
from itertools import chain, groupby, islice, starmap
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.analysis.harmless import is_plain_data
from map_reduce.counters import providing_origins
from map_reduce.execution.batches import NO_ORIGIN_UNIT, Batch
from map_reduce.execution.current_step import ROWS_READ
from map_reduce.execution.diagnostics.error_text import describe_key
from map_reduce.execution.inputs.batch_reader import batch_with_origins
from map_reduce.execution.operations.fusion import ItemChain, ItemFunction
from map_reduce.execution.operations.record_steps import ItemStream, StepCount
from map_reduce.execution.outputs.item_writers import ItemWriter
from map_reduce.execution.pipeline import exact_copies
from map_reduce.execution.pipeline.later_steps import (
    CHECK_S,
    SLOW_ITEM_S,
    TIME_CREDIT_S_MAX,
    Deferred,
)
from map_reduce.execution.pipeline.staged_functions import StageTask
from map_reduce.execution.shuffle.serialization import load
from map_reduce.execution.shuffle.values_in_use import find_mutable_objects, objects_in_use
from map_reduce.execution.skipping.reduce_wrappers import FLATTEN_CHUNK_SIZE, reduce_failure
from map_reduce.execution.sources.spool_obstacles import SpoolObstacles
from map_reduce.execution.step_failures import StepFailure
from map_reduce.messages.work import SHARED_S_MIN
from map_reduce.plan.labels import StepLabel
from map_reduce.plan.plan import Deferral

PARTITION_GROUPS_MAX = 8
"""Maximum number of groups in a task's first partition for the task to defer its groups.

With more groups, the partitions are similar enough to balance the load.
"""

GROUP_BYTES_MAX = 16 << 20
"""Maximum pickled size of a deferred group."""

SHORT_LIST_MAX = 200
"""Maximum length of a list whose items are deferred before their steps are known to be slow."""

UNTIMED_ITEMS_MAX = 250
"""Maximum number of fast items between two timed ones. Timing an item takes about 0.3 µs."""


class DeferredItem(NamedTuple):
    """A pickled item whose remaining steps run in the next stage.

    The pickle also contains the key of the item's group, or else the location of its record.
    """

    data: bytes

    def __repr__(self) -> str:
        key, _ = load(self.data, "an item of a group")
        return f"the group of {describe_key(key)}"


class _ExpandedItem(Deferred):
    """A deferred result of ``flat_map``. Errors locate its record, whose value is not stored."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<expanded by flat_map>"


class Deferrer:
    """Decides which items of an attempt are deferred.

    Args:
        has_state: returns whether the steps keep state in this process.

    Attributes:
        has_deferred: whether any item has been deferred.
    """

    def __init__(self, deferral: Deferral, task: StageTask, has_state: Callable[[], bool]) -> None:
        self.position, self._is_eager = deferral
        self.has_deferred = False
        self._task = task
        self._has_state = has_state
        self._key: Any = None
        self._can_defer = True
        self._is_small_group = False
        self._has_started = False
        self._is_fast = False
        # The thread's processor time until which the steps count as slow.
        self._slow_until_s = 0.0
        # The maximum size of a deferred item, or 0 while items are not deferred.
        self._bytes_max = 0.0
        # The latest results of the earlier flat_map steps, unless they have been checked.
        self._unchecked: dict[int, Any] = {}
        self._latest: Sized = ()
        # The latest record, or None once it has been checked.
        self._record: Any = None
        self._has_generator = False
        self._obstacles = SpoolObstacles(list)
        # The durations of the timed items since the last check, and their capped sum.
        self._timings: list[float] = []
        self._spent_s = 0.0
        self._spare_s = 0.0

    def start_group(self, key: Any, values: Any) -> None:
        self._key = key
        # Timing each of many small groups would take longer than most steps.
        is_short = type(values) is list and len(values) <= SHORT_LIST_MAX
        self._is_small_group = is_short and not self._is_eager

    def watch_records(self, function: ItemFunction) -> ItemFunction:
        """Wrap the function of the first step, so that its argument can be checked."""

        def watched(record: Any) -> Any:
            self._record = record
            return function(record)

        return watched

    def watch(self, function: ItemFunction) -> ItemFunction:
        """Wrap the function of an earlier ``flat_map``, so that its results can be checked."""
        unchecked = self._unchecked
        number = id(function)

        def watched(item: Any) -> Any:
            results = function(item)
            if type(results) in exact_copies.LISTS:
                unchecked[number] = self._latest = results
            else:
                self._has_generator = True
                self._can_defer &= self._is_eager
            return results

        return watched

    def prepend(self, rest: ItemChain) -> ItemChain:
        """Return a chain that either runs the steps of ``rest`` on an item, or defers it."""
        run = rest.steps
        assert run is not None
        holder = rest.get_holder()

        def steps(items: Iterable[Any]) -> Iterator[Any]:
            # Sampling costs fast steps up to a tenth, so pause it while no slot is idle.
            is_paused = self._is_fast and not (self._is_eager or self._task.has_idle_slots())
            if is_paused or self._is_small_group or not self._can_defer:
                return run(items)
            return chain.from_iterable(self._route(run, iter(items)))

        return rest._replace(many=lambda items: holder(steps(items)), steps=steps)

    def _route(self, run: ItemStream, items: Iterator[Any]) -> Iterator[Iterable[Any]]:
        if self._is_eager and not self._has_started:
            self._has_started = True
            if self._task.count_keys() <= PARTITION_GROUPS_MAX:
                self._start_deferring(GROUP_BYTES_MAX)
            elif not self.position:
                self._can_defer = False
        while self._can_defer:
            if not self._bytes_max:
                yield run(chain.from_iterable(self._iter_runs_until_slow(items)))
                if not self._bytes_max:
                    return
            # The list holds this function's only reference, which the item's check relies on.
            elif not (holder := [*islice(items, 1)]):
                return
            else:
                deferred = self._try_to_defer(holder)
                yield run(holder) if deferred is None else (deferred,)
        yield run(items)

    def _try_to_defer(self, holder: list[Any]) -> DeferredItem | None:
        """Return the list's item in its stored form, or None if its steps have to run here."""
        is_short = not self._has_generator and len(self._latest) <= SHORT_LIST_MAX
        if not (self._is_eager and is_short) and time.thread_time() > self._slow_until_s:
            self._bytes_max = 0.0
            return None
        # Later items can still be deferred. The first ones are in use merely because
        # ``item_watch.py`` watches them.
        if not self._can_defer or (self._has_generator and self._is_in_use(holder)):
            return None
        deferred = self._try_to_pickle(holder)
        self._can_defer = deferred is not None
        self.has_deferred |= self._can_defer
        return deferred

    def _iter_runs_until_slow(self, items: Iterator[Any]) -> Iterator[Iterable[Any]]:
        """Yield runs of items to the steps, and stop if the remaining items should be deferred."""
        now = time.perf_counter
        untimed = 0
        for item in items:
            start_s = now()
            yield (item,)
            item_s = now() - start_s
            self._timings.append(item_s)
            # A single call proves nothing, because it can import a package or load a model.
            self._spent_s += min(item_s, CHECK_S / 2)
            if self._spent_s >= CHECK_S and self._check_speed():
                return
            untimed = 0 if item_s > SLOW_ITEM_S else min(2 * untimed + 1, UNTIMED_ITEMS_MAX)
            self._is_fast = untimed == UNTIMED_ITEMS_MAX
            yield islice(items, untimed)

    def _check_speed(self) -> bool:
        """Start deferring if the timed items were slow, and return whether they were."""
        saved_s = len(self._timings) * SLOW_ITEM_S - self._spent_s
        self._spare_s = min(TIME_CREDIT_S_MAX, max(0.0, self._spare_s) + saved_s)
        item_s = math.fsum(self._timings) / len(self._timings)
        check_s = max(CHECK_S, 2 * min(self._timings))
        self._timings.clear()
        self._spent_s = 0.0
        # Workers share short lists well enough by taking whole records.
        is_wanted = self._task.has_idle_slots() and len(self._latest) * item_s > SHARED_S_MIN
        is_slow = self._spare_s < 0 and (self._is_eager or is_wanted) and self._can_defer
        if is_slow:
            self._start_deferring(exact_copies.STORED_BYTES_PER_S * item_s)
            # Perhaps only the first calls are slow, and storing an item takes about 25 µs. So time
            # the steps again once storing has taken twice as long as another check would.
            self._slow_until_s = time.thread_time() + 2 * check_s
        return is_slow

    def _start_deferring(self, bytes_max: float) -> None:
        self._bytes_max = bytes_max
        self._can_defer = not self._has_state()

    def _is_in_use(self, holder: list[Any]) -> bool:
        """Return whether a generator can still refer to a part of the list's item."""
        # If the item comes straight from the generator, the generator's reader refers to it too.
        references = chain(holder, holder) if self.position == 1 else holder
        return bool(objects_in_use(references))

    def _try_to_pickle(self, holder: list[Any]) -> DeferredItem | None:
        """Return the list's item in its stored form, or None if a copy cannot replace it."""
        # The values of a large group are streamed from disk, so they are not a list.
        can_copy = self._is_independent(holder) if self.position else type(holder[0][1]) is list
        if not can_copy:
            return None
        owner = self._key if self._task.input is None else self._task.locate()
        kind = exact_copies.ItemPickler if self.position else exact_copies.ExactPickler
        data = exact_copies.try_to_pickle((owner, holder[0]), kind, self._bytes_max)
        return None if data is None else DeferredItem(data)

    def _is_independent(self, holder: list[Any]) -> bool:
        """Return whether the list's item is plain data that shares nothing with other items."""
        record, self._record = self._record, None
        if not is_plain_data(record):
            return False
        while self._unchecked:
            if not _are_separate(self._unchecked.popitem()[1]):
                return False
        # A generator can overwrite a file that its item names.
        if self._has_generator and self._obstacles.find(holder):
            return False
        return exact_copies.has_plain_parts(holder)


def _are_separate(items: Iterable[Any]) -> bool:
    """Return whether no two items share a mutable object."""
    seen: set[int] = set()
    for item in items:
        objects = find_mutable_objects([item])
        if not seen.isdisjoint(objects):
            return False
        seen.update(objects)
    return True


def restore_origins(batches: Iterator[Batch]) -> Iterator[Batch]:
    """Load the items that map tasks have deferred, and give them the origins of their records."""
    for batch in batches:
        if DeferredItem not in map(type, batch.values):
            yield batch
            continue
        origins, items = [], []
        for number, value in zip(batch.keys, batch.values, strict=True):
            origin, item = ("", NO_ORIGIN_UNIT, number), value
            if type(value) is DeferredItem:
                origin, loaded = load(value.data, "an item of flat_map")
                item = _ExpandedItem(loaded)
            origins.append(origin)
            items.append(item)
        yield from batch_with_origins(batch.positions, origins, items, batch.bytes_in)


def resume(fuse: Callable[[StageTask], ItemChain], task: StageTask, rest: ItemChain) -> ItemChain:
    """Return a chain that finishes the deferred items of groups, and then runs ``rest``.

    Args:
        fuse: returns the chain of the deferred steps.
    """
    key = None

    def trace_with_key(label: StepLabel, item: Any) -> None:
        assert task.trace_step is not None
        text = f"the group of {describe_key(key)}, in {label.text}"
        task.trace_step(label._replace(text=text), item)

    steps = fuse(task._replace(trace_step=trace_with_key) if task.trace_step else task)
    count = StepCount(ROWS_READ)
    writer = ItemWriter(Path(), digests=False)

    def finish(deferred: DeferredItem) -> Iterator[Any]:
        nonlocal key
        key, item = load(deferred.data, "an item of a group")
        results = map(itemgetter(1), steps.one(item))
        while some := _take_results(key, results):
            # Later steps must get copies, as they do of the results of a reduce task.
            yield from load(writer.encode_part([], some), "the results of a group")[1]

    def run(kind: type, items: Iterable[Any]) -> Iterable[Any]:
        if kind is DeferredItem:
            items = chain.from_iterable(map(finish, items))
        for item in items:
            count.items_out += 1
            yield item

    def many(items: Iterable[Any]) -> Iterator[Any]:
        return rest.many(chain.from_iterable(starmap(run, groupby(items, type))))

    return ItemChain(many, rest.end, counts=(count,))


def _take_results(key: Any, results: Iterator[Any]) -> list[Any]:
    """Run deferred steps for some results. As in a reduce task, failures name the group's key."""
    try:
        with providing_origins(lambda: None):
            return [*islice(results, FLATTEN_CHUNK_SIZE)]
    except StepFailure as failed:
        raise reduce_failure(key, None, "", failed) from failed.error
