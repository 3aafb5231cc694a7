"""Makes the costly steps of a cached pipeline record the paths that they name."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from map_reduce.execution.files.task_files import TaskFiles
from map_reduce.execution.operations.lazy_rows import UNCHECKED
from map_reduce.execution.pipeline.frame_functions import OnFrames
from map_reduce.execution.pipeline.narrow_rows import DropColumns
from map_reduce.execution.seeding.seeders import SeededReduce
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.plan import plan
from map_reduce.reducers import Reducer

_TRANSFORMING = plan.MapItems, plan.FlatMapItems, plan.MapBatches
_WATCHED = *_TRANSFORMING, plan.FilterItems, plan.KeyItems, plan.KeyForJoin, plan.ProbeBroadcast
"""Steps with call limits are not among these, because each call has a log of its own."""


def watch_step(
    operation: plan.ItemOperation,
    function: Any,
    later: Sequence[plan.ItemOperation],
    files: TaskFiles,
) -> Any:
    """Return a step's function, wrapped if it is costly. ``later`` is the rest of its chain."""
    step = operation.label.number
    is_watched = isinstance(operation, _WATCHED) and not isinstance(function, DropColumns)
    if not (is_watched and files.is_costly(step)):
        return function
    if isinstance(function, OnFrames):
        return replace(function, function=watch_step(operation, function.function, later, files))
    is_replaced = any(
        isinstance(one, _TRANSFORMING) and one.label.number != step
        for one in later
        if files.is_costly(one.label.number)
    )
    watched = files.watch(
        (step, type(operation).__name__ + str(getattr(operation, "is_left", ""))),
        function.direct if isinstance(function, plan.PlanFunction) else function,
        getattr(operation, "function", getattr(operation, "key", None)),
        has_output=isinstance(operation, _TRANSFORMING) and not is_replaced,
    )
    vars(watched)[UNCHECKED] = getattr(function, "__dict__", {}).get(UNCHECKED, function)
    return watched


def watch_reducers(
    functions: LoadedFunctions, output: plan.ReduceGroups, files: TaskFiles
) -> LoadedFunctions:
    """Return a stage's functions, with its reducer and its combiner wrapped if they are costly."""
    step = output.label.number

    def watch(role: str, function: Any) -> Any:
        if isinstance(function, SeededReduce):
            return replace(function, function=watch(role, function.function))
        if function is None or isinstance(function, Reducer):
            return function
        return files.watch((step, role), function, function, has_output=True)

    if not files.is_costly(step) or isinstance(output.reduce, Reducer):
        return functions
    return functions._replace(
        reduce=watch("reduce", functions.reduce), combine=watch("combine", functions.combine)
    )
