"""Handles the results of ``map_batches`` functions that only write, for example to a database.

A function can return None if it never returns anything else. For other functions, None can signal
a failure, so it is an error, like any result that is not a collection of items. The call has
succeeded, so it is neither retried nor searched for a bad item.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from inspect import getattr_static
from types import FunctionType, MethodType
from typing import Any

from map_reduce.analysis.bytecode import find_returned_calls
from map_reduce.execution.diagnostics.error_causes import reject_result
from map_reduce.execution.operations import result_reader
from map_reduce.execution.pipeline.frame_functions import OnFrames
from map_reduce.plan import plan
from map_reduce.util.user_warnings import warn


def check_batch_results(
    call: Callable[[Any], Any], operation: Any, stages: Sequence[plan.PlannedStage]
) -> Callable[[Any], Any]:
    """Wrap ``call`` to check its results, and to return [] if it only ever returns None."""

    def checked_call(batch: Any) -> Any:
        results = call(batch)
        if results is not None or not returns_only_none(operation.function):
            if error := result_reader.find_shape_error(results):
                # With call limits, the batch is a single record, which can be skipped.
                raise reject_result(error, is_batch=not isinstance(operation, plan.CallItems))
            return results
        if not _is_only_counted(operation.function, stages):
            warn(
                f"{operation.label.text} returned None, so a batch gives no items. If that is "
                "intended, return []"
            )
        return []

    return checked_call


def _is_only_counted(function: Any, stages: Sequence[plan.PlannedStage]) -> bool:
    """Return whether the function belongs to the last step, and the results are only counted."""
    parts: list[Any] = [part for stage in stages for part in (*stage.operations, stage.output)]
    *_, last_step = (part for part in parts if part.label.text.startswith("step "))
    is_last = getattr(last_step, "function", None) is function
    return is_last and isinstance(stages[-1].output, plan.CountItems)


def returns_only_none(function: Any, callers: tuple[FunctionType, ...] = ()) -> bool:
    """Whether a function's bytecode shows that it always returns None."""
    match function:
        case OnFrames(function=inner) | partial(func=inner) | MethodType(__func__=inner):
            return returns_only_none(inner, callers)
    if not isinstance(function, FunctionType):
        function = type(function).__call__
    if not isinstance(function, FunctionType) or function in callers:
        return False
    callees = find_returned_calls(function.__code__)
    return callees is not None and all(
        returns_only_none(_look_up(function, *path), (*callers, function)) for path in callees
    )


def _look_up(function: FunctionType, name: str, *attributes: str) -> Any:
    """Resolve a dotted name in a function's scope without running user code.

    Returns None if the name is undefined.
    """
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    try:
        value = cells[name].cell_contents if name in cells else function.__globals__.get(name)
    except ValueError:  # The closure variable is not bound yet.
        return None
    for attribute in attributes:
        value = getattr_static(value, attribute, None)
    return value
