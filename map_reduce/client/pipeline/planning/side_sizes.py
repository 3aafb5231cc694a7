"""Estimates the size of each side of a join, to decide which one to store and measure first."""

from __future__ import annotations

from typing import Any

from map_reduce import reducers
from map_reduce.client.pipeline import steps
from map_reduce.plan import plan

ITEM_BYTES = 100
REDUCTION_RATIO = 0.1

FILTER_SELECTIVITY = 1 / 3
"""Assumed fraction of items that a filter keeps.

If a filter keeps more, a join may store its larger side needlessly, which can double its run time.
"""

_SHUFFLING = (
    steps.CountStep,
    steps.DistinctStep,
    steps.GroupStep,
    steps.ReduceStep,
    steps.SortStep,
)
_ONE_BY_ONE = (plan.MapItems, plan.FilterItems, plan.FlatMapItems)
_IN_ANY_ORDER = (
    reducers.count,
    reducers.count_distinct,
    reducers.max,
    reducers.mean,
    reducers.min,
    reducers.sum,
)


def sum_input_bytes(last: steps.Step) -> float:
    """Return the total size of all sources from which a step's items are derived."""
    return sum(map(_count_read_bytes, steps.topological_order(last)))


def guess_bytes(last: steps.Step, filtered_share: float = 1.0) -> float:
    """Estimate the size of a step's items, measured in bytes of input files.

    A filter is assumed to keep ``filtered_share`` of its input, and other functions to keep the
    size.
    """
    sizes: dict[steps.Step, float] = {}
    for step in steps.topological_order(last):
        inputs = [sizes[earlier] for earlier in step.inputs]
        match step:
            case steps.ReadStep():
                sizes[step] = _count_read_bytes(step)
            case steps.LimitStep():
                sizes[step] = min(inputs[0], step.count * ITEM_BYTES)
            case steps.ReduceStep() | steps.CountStep():
                sizes[step] = REDUCTION_RATIO * inputs[0]
            case steps.ItemStep(operation=plan.FilterItems()):
                sizes[step] = filtered_share * inputs[0]
            case steps.JoinStep(how="semi" | "anti"):
                sizes[step] = inputs[0]
            case _:
                sizes[step] = sum(inputs)
    return sizes[last]


def has_flat_map(last: steps.Step) -> bool:
    """Return whether a ``flat_map`` follows the last reduction, and so could undo it."""
    step = last
    while isinstance(step, steps.ItemStep):
        if isinstance(step.operation, plan.FlatMapItems):
            return True
        step = step.inputs[0]
    return False


def is_known_picklable(last: steps.Step) -> bool:
    """Return whether a step's items are certain to be picklable.

    They are if no user function has created any part of them since they were read or shuffled.
    """
    storable: dict[steps.Step, bool] = {}
    for step in steps.topological_order(last):
        storable[step] = isinstance(step, _SHUFFLING) or (
            all(storable[earlier] for earlier in step.inputs) and not _can_make_objects(step)
        )
    return storable[last]


def _can_make_objects(step: steps.Step) -> bool:
    operation = step.item_operation
    if not isinstance(operation, plan.MapItems):
        return not (operation is None or isinstance(operation, plan.FilterItems))
    # Imported lazily, because it imports code for the workers.
    from map_reduce.execution.pipeline.rows import NewColumns

    function: Any = operation.function
    if issubclass(type(function), NewColumns):
        return any(map(callable, function.sources))
    # The function of map_values wraps a user's function.
    return not issubclass(type(function), plan.PlanFunction) or hasattr(function, "function")


def find_observable_orders(ordered: list[steps.Step], shows_order: bool) -> set[steps.Step]:
    """Return the steps whose item order can affect the result, apart from the order of groups.

    Args:
        shows_order: whether the action's result depends on the order of the last step.
    """
    seen = {ordered[-1]} if shows_order else set()
    for step in reversed(ordered):
        if ignores_order(step):
            continue
        is_plain = isinstance(step, steps.JoinStep | steps.ConcatStep) or isinstance(
            step.item_operation, _ONE_BY_ONE
        )
        if step in seen or not is_plain:
            seen.update(step.inputs)
    return seen


def find_count_only_steps(ordered: list[steps.Step], *, counts_result: bool) -> set[steps.Step]:
    """Return the steps whose items are only counted, by ``count()`` or by ``aggregate``."""
    # Imported lazily, because it imports code for the workers.
    from map_reduce.execution.pipeline.rows import KeyAndValues

    inspected = set() if counts_result else {ordered[-1]}
    for step in ordered:
        function = steps.get_function(step.item_operation)
        is_count = type(function) is KeyAndValues and function.key == () and not function.sources
        if not is_count:
            inspected.update(step.inputs)
    return {*ordered} - inspected


def ignores_order(step: steps.Step) -> bool:
    """Return whether a step gives equal items for any order of its input."""
    if isinstance(step, steps.SortStep):
        # A helper sort orders the items by seed path, and seed paths have no ties.
        return step.name == steps.HELPER
    if not isinstance(step, steps.ReduceStep) or not isinstance(step.reduce, reducers.Reducer):
        return isinstance(step, steps.CountStep)
    # Imported lazily, because few pipelines need it.
    from map_reduce.reducers.figures import FiguresReducer

    aggregates = step.reduce.figures if isinstance(step.reduce, FiguresReducer) else ()
    used = [aggregate.reducer for aggregate in aggregates] or [step.reduce]
    return all(any(reducer is known for known in _IN_ANY_ORDER) for reducer in used)


def _count_read_bytes(step: steps.Step) -> float:
    sources = step.sources if isinstance(step, steps.ReadStep) else ()
    return sum(source.size_bytes() for source in sources)
