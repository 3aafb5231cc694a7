"""Stores the lists of a ``flat_map`` as ``rebalance()`` does, if no later step can notice that.

The steps up to the ``flat_map`` only compute (``planning/stored_lists.py``), so they can be
repeated. A record is therefore *deferred* as a whole if they fail, or if copies cannot replace its
items. The next stage then runs all steps on it, as if this stage did not exist.
"""

from __future__ import annotations

import pickle
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, groupby, repeat, starmap
from operator import itemgetter
from typing import Any, NamedTuple

from map_reduce.execution.current_step import with_step_label
from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.operations.fusion import ItemChain, ItemFunction
from map_reduce.execution.operations.record_steps import StepCount
from map_reduce.execution.pipeline import exact_copies
from map_reduce.execution.pipeline.later_steps import Deferred
from map_reduce.execution.shuffle.values_in_use import has_repeated_objects
from map_reduce.pickling import pickler
from map_reduce.plan import plan

STORED_ITEM_S = 5e-6
"""Time for checking, storing and loading an item: 3 µs for an int, and 7 µs for a small dict."""


class ListItem(NamedTuple):
    """A stored item. Errors show its record, as they do if the steps run in one stage."""

    item: Any
    record_text: str

    def __repr__(self) -> str:
        return self.record_text


class _Step(NamedTuple):
    operation: plan.ItemOperation
    call: ItemFunction


def prepend_list_storing(
    operations: Sequence[Any], free_s: float | None, rest: ItemChain
) -> ItemChain:
    """Return a chain that passes either the items of a record to ``rest``, or the deferred record.

    Args:
        operations: the steps up to and including the first ``flat_map``.
        free_s: as in ``StoreLists``, or None to defer all records.
    """
    counts = tuple(StepCount(operation.label) for operation in operations)
    steps = [
        _Step(operation, partial(with_step_label(count.label, _call), operation.function, count))
        for operation, count in zip(operations, counts, strict=True)
    ]

    def expand(record: Any) -> Iterable[Any]:
        if free_s is None:
            return [Deferred(record)]
        # The steps can change their argument.
        original = pickler.dump_bytes(record, pickler.Pickler)
        text = format_value(record)
        start_s = time.thread_time()
        try:
            passed, items = _run_steps(steps, record)
            # A long list is worth storing if computing it again would take longer.
            is_stored = _can_store(items, max(free_s, time.thread_time() - start_s))
        except Exception:  # noqa: BLE001  the next stage reports it, after the earlier items
            is_stored = False
        if not is_stored:
            return [Deferred(pickle.loads(original))]
        for count in counts[:passed]:
            count.items_out += 1
        counts[-1].items_out += len(items)
        return map(ListItem, items, repeat(text))

    def many(records: Iterable[Any]) -> Any:
        return rest.many(chain.from_iterable(map(expand, records)))

    return ItemChain(many, rest.end, counts=counts)


def resume(steps: ItemChain, rest: ItemChain) -> ItemChain:
    """Return a chain that sends deferred records to ``steps``, and stored items to ``rest``."""

    def run(kind: type, values: Iterable[Any]) -> Any:
        return (steps if kind is Deferred else rest).many(map(itemgetter(0), values))

    def many(values: Iterable[Any]) -> Iterator[Any]:
        return chain.from_iterable(starmap(run, groupby(values, type)))

    return steps._replace(many=many, frame=None)


def _call(function: ItemFunction, count: StepCount, item: Any) -> Any:
    count.has_moved = True
    return function(item)


def _run_steps(steps: Sequence[_Step], item: Any) -> tuple[int, Any]:
    """Return how many steps before the ``flat_map`` have passed the item on, and its list."""
    *earlier, last = steps
    for passed, step in enumerate(earlier):
        result = step.call(item)
        if isinstance(step.operation, plan.MapItems):
            item = result
        elif not result:
            return passed, ()
    return len(earlier), last.call(item)


def _can_store(results: Any, time_s: float) -> bool:
    """Return whether copies can replace the results, and can be made in the given time."""
    if type(results) not in exact_copies.LISTS or len(results) * STORED_ITEM_S > time_s:
        return False
    items = [*results]
    bytes_max = exact_copies.STORED_BYTES_PER_S * time_s
    if exact_copies.try_to_pickle(items, exact_copies.ItemPickler, bytes_max) is None:
        return False
    return exact_copies.has_plain_parts(items) and not has_repeated_objects(items)
