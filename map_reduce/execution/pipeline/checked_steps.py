"""Adds the order check (``tracking/order_check.py``) to the steps of a pipeline."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from map_reduce.execution.operations.fusion import ItemFunction
from map_reduce.execution.operations.keys import key_function
from map_reduce.execution.operations.lazy_rows import UNCHECKED
from map_reduce.execution.operations.result_reader import iterate_results
from map_reduce.execution.pipeline.frame_functions import OnFrames
from map_reduce.execution.pipeline.staged_functions import StageTask
from map_reduce.execution.tracking.order_check import find_check
from map_reduce.plan import plan

_CHECKED = plan.MapItems, plan.FilterItems, plan.FlatMapItems, plan.MapBatches, plan.KeyItems
"""Steps with call limits are not among these, because their calls are never made for a test."""

_EXEMPT = plan.TakeAnswers, plan.WriteBatches, plan.WriteFrames


def check_order(operation: Any, function: ItemFunction, task: StageTask) -> ItemFunction:
    """Return a step's function, wrapped in its check if it has data that it could change."""
    if not task.checks_order or not isinstance(operation, _CHECKED):
        return function
    if isinstance(operation, _EXEMPT) or (check := find_check(operation)) is None:
        return function
    if isinstance(function, OnFrames):
        # Building a frame needs Arrow's threads, which the copy lacks, so record the frames.
        uncached: Any = getattr(operation, "function", None)
        inner = check.wrap(function.function, uncached.function)
        return replace(function, function=inner)
    expands = isinstance(operation, plan.FlatMapItems | plan.MapBatches)
    call = function.direct if isinstance(function, plan.PlanFunction) else function
    checked = check.wrap(call, _make_trial(operation, expands=expands), expands=expands)
    vars(checked)[UNCHECKED] = function
    return checked


def _make_trial(operation: Any, *, expands: bool) -> ItemFunction:
    """Return a step's function without the cache, reduced to what the step uses of its results."""
    if isinstance(operation, plan.KeyItems):
        return key_function(operation.key)
    function: ItemFunction = operation.function
    if isinstance(operation, plan.PlacedOperation):
        from map_reduce.execution.pipeline import placed_items

        function = placed_items.adapt_to_seed_paths(operation, function)
    if isinstance(operation, plan.FilterItems):
        return lambda item: bool(function(item))
    return (lambda item: iterate_results(function(item))) if expands else function
