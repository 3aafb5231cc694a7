"""Lets a reduce task leave the steps on its groups to the map tasks of the next stage.

These steps normally run in the task that builds the groups, which can release only whole
partitions. Map tasks can release single items, so a reduce task *defers* the steps in two cases:

- It has few groups. They are deferred before the first call, because the next stage cannot start
  until that call has returned.
- The steps after a ``rebalance()`` have proven slow.

Deferred items are stored among the finished results, so the order stays the same. The task runs the
steps itself from the first item that a copy cannot replace: one that is not plain data, or that
shares a mutable object with another item. It also runs them for each item that its generator still
refers to. The steps before a ``rebalance()`` are known to have no side effects
(``planning/deferred_groups.py``).
"""

from __future__ import annotations

import io
import pickle
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import is_dataclass
from itertools import chain, groupby, islice, starmap
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.counters import providing_origins
from map_reduce.execution.current_step import ROWS_READ
from map_reduce.execution.diagnostics.error_text import describe_key
from map_reduce.execution.operations.fusion import ItemChain, ItemFunction
from map_reduce.execution.operations.record_steps import ItemStream, StepCount
from map_reduce.execution.outputs.item_writers import ItemWriter
from map_reduce.execution.pipeline.later_steps import CHECK_S, SLOW_ITEM_S, TIME_CREDIT_S_MAX
from map_reduce.execution.pipeline.staged_functions import StageTask
from map_reduce.execution.shuffle.serialization import load
from map_reduce.execution.shuffle.values_in_use import find_mutable_objects, objects_in_use
from map_reduce.execution.skipping.reduce_wrappers import FLATTEN_CHUNK_SIZE, reduce_failure
from map_reduce.execution.sources.spool_obstacles import SpoolObstacles
from map_reduce.execution.step_failures import StepFailure
from map_reduce.pickling import pickler
from map_reduce.plan.labels import StepLabel

PARTITION_GROUPS_MAX = 8
"""Maximum number of groups in a task's first partition for the task to defer its groups.

With more groups, the partitions are similar enough to balance the load.
"""

GROUP_BYTES_MAX = 16 << 20
"""Maximum pickled size of a deferred group."""

STORED_BYTES_PER_S = 50 << 20
"""Assumed rate of storing items. An item is not deferred if that takes longer than its steps."""


class DeferredItem(NamedTuple):
    """A pickled item whose remaining steps run in the next stage, along with its group's key."""

    data: bytes

    def __repr__(self) -> str:
        key, _ = load(self.data, "an item of a group")
        return f"the group of {describe_key(key)}"


class _ExactPickler(pickler.Pickler):
    """Rejects iterators and resources, whose copies would behave differently."""

    def reducer_override(self, value: Any) -> Any:
        if hasattr(type(value), "__next__") or hasattr(type(value), "__del__"):
            raise pickle.PicklingError("an iterator or a resource cannot be copied")
        return super().reducer_override(value)


class _BoundedBuffer(io.BytesIO):
    """Rejects data beyond a size, so that a large group is not pickled in vain."""

    def __init__(self, bytes_max: float) -> None:
        super().__init__()
        self._bytes_max = bytes_max

    def write(self, data: Any, /) -> int:
        if self.tell() + memoryview(data).nbytes > self._bytes_max:
            raise pickle.PicklingError("the item is too large")
        return super().write(data)


class GroupDeferrer:
    """Decides which items of a reduce attempt are deferred.

    Args:
        position: the number of the groups' steps that are never deferred.
        count_groups: returns the number of groups in the current partition.
        has_state: returns whether the steps keep state in this process.

    Attributes:
        key: the key of the current group.
    """

    def __init__(
        self, position: int, count_groups: Callable[[], int], has_state: Callable[[], bool]
    ) -> None:
        self.position = position
        self.key: Any = None
        self._count_groups = count_groups
        self._has_state = has_state
        self._can_defer = True
        # The maximum size of a deferred item, or 0 if deferring has not started.
        self._bytes_max = 0.0
        # The latest results of the earlier flat_map steps, unless they have been checked.
        self._unchecked: dict[int, Any] = {}
        self._has_generator = False
        self._obstacles = SpoolObstacles(list)
        self._has_warmed_up = False
        # The time spent and the items processed since the last check.
        self._spent_s = 0.0
        self._items = 0
        self._spare_s = 0.0

    def watch(self, function: ItemFunction) -> ItemFunction:
        """Wrap the function of an earlier ``flat_map``, so that its results can be checked."""

        def watched(item: Any) -> Any:
            results = function(item)
            if type(results) in (list, tuple):
                self._unchecked[id(function)] = results
            else:
                self._has_generator = True
            return results

        return watched

    def prepend(self, rest: ItemChain) -> ItemChain:
        """Return a chain that either runs the steps of ``rest`` on an item, or defers it."""
        run = rest.steps
        assert run is not None
        holder = rest.get_holder()

        def steps(items: Iterable[Any]) -> Iterator[Any]:
            if not self._can_defer:
                return run(items)
            return chain.from_iterable(self._route(run, iter(items)))

        return rest._replace(many=lambda items: holder(steps(items)), steps=steps)

    def _route(self, run: ItemStream, items: Iterator[Any]) -> Iterator[Iterable[Any]]:
        if not self._bytes_max:
            if self.position:
                yield run(self._yield_until_slow(items))
                if not self._bytes_max:
                    return
            elif self._count_groups() <= PARTITION_GROUPS_MAX:
                self._start_deferring(GROUP_BYTES_MAX)
            else:
                self._can_defer = False
        if self._can_defer:
            # The list holds this function's only reference, which the item's check relies on.
            while holder := [*islice(items, 1)]:
                # Later items can still be deferred. The first ones are in use merely because
                # ``item_watch.py`` watches them.
                if self._has_generator and self._is_in_use(holder):
                    yield run(holder)
                    continue
                if (deferred := self._try_to_pickle(holder)) is None:
                    self._can_defer = False
                    yield run(holder)
                    break
                yield (deferred,)
        yield run(items)

    def _yield_until_slow(self, items: Iterator[Any]) -> Iterator[Any]:
        """Yield items to the steps, and stop if the steps turn out to be slow."""
        now = time.perf_counter
        for item in items:
            start_s = now()
            yield item
            # The first call can import a package or load a model.
            if not self._has_warmed_up:
                self._has_warmed_up = True
                continue
            self._spent_s += now() - start_s
            self._items += 1
            if self._spent_s > CHECK_S:
                saved_s = self._items * SLOW_ITEM_S - self._spent_s
                self._spare_s = min(TIME_CREDIT_S_MAX, self._spare_s + saved_s)
                if self._spare_s < 0:
                    self._start_deferring(STORED_BYTES_PER_S * self._spent_s / self._items)
                    return
                self._spent_s = 0.0
                self._items = 0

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
        try:
            with _BoundedBuffer(self._bytes_max) as buffer:
                pickler.dump((self.key, holder[0]), _ExactPickler, buffer)
                data = buffer.getvalue()
            pickle.loads(data)
        except Exception:  # noqa: BLE001  user classes can raise anything
            return None
        return DeferredItem(data)

    def _is_independent(self, holder: list[Any]) -> bool:
        """Return whether the list's item is plain data that shares nothing with other items."""
        while self._unchecked:
            if not _are_separate(self._unchecked.popitem()[1]):
                return False
        # A generator can overwrite a file that its item names.
        if self._has_generator and self._obstacles.find(holder):
            return False
        # A copy of a set can have another order, and an array can be a view.
        parts = find_mutable_objects(holder).values()
        return all(isinstance(part, dict | list) or is_dataclass(part) for part in parts)


def _are_separate(items: Iterable[Any]) -> bool:
    """Return whether no two items share a mutable object."""
    seen: set[int] = set()
    for item in items:
        objects = find_mutable_objects([item])
        if not seen.isdisjoint(objects):
            return False
        seen.update(objects)
    return True


def resume(fuse: Callable[[StageTask], ItemChain], task: StageTask, rest: ItemChain) -> ItemChain:
    """Return a chain that finishes the deferred items, and passes all results to ``rest``.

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
