"""Lets the function of ``map_batches`` return None, as one that writes to a database does."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from map_reduce.execution.pipeline import plan
from map_reduce.util.bytecode import returns_only_none
from map_reduce.util.running_task import running_task
from map_reduce.util.user_warnings import warn


def allow_none(
    call: Callable[[Any], Any], operation: Any, last_output: plan.StageOutput
) -> Callable[[Any], Any]:
    """Return a function that gives no items if ``call``, which runs the operation, returns None."""

    def call_for_items(batch: Any) -> Any:
        results = call(batch)
        if results is not None or _can_mean_bad_record(operation.function):
            return results
        if not isinstance(last_output, plan.CountItems):
            warn(
                f"{operation.label.text} returned None, so a batch gives no items. If that is "
                "intended, return []"
            )
        return []

    return call_for_items


def _can_mean_bad_record(function: Any) -> bool:
    """With ``on_bad_record``, a function can return None because of one item. That has to be an
    error, or the batch's other items would be lost."""
    if isinstance(function, plan.OnFrames):
        function = function.function
    code = getattr(getattr(function, "func", function), "__code__", None)
    return running_task().skips and not (code and returns_only_none(code))
