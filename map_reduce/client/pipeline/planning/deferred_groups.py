"""Decides which steps on groups a reduce task can defer to the next stage.

``execution/pipeline/group_deferral.py`` explains why and when it does so.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import astuple, replace

from map_reduce.analysis.harmless import HarmlessValues, find_stateless_codes
from map_reduce.client.inputs.kinds import AnyInput, FileInput, ItemInput, RingInput
from map_reduce.client.pipeline.planning.small_start import can_start_with_few_tasks
from map_reduce.execution.pipeline.group_functions import OnGroups
from map_reduce.job import Options
from map_reduce.messages import get_split_bytes
from map_reduce.messages.stages import STAGES_MAX, StageInput
from map_reduce.plan import plan

SMALL_INPUT_BYTES_MAX, SMALL_INPUT_ITEMS_MAX = 2 << 20, 50_000
"""Maximum size of an input whose groups are stored before their steps are known to be slow."""

_FUNCTIONS = (plan.MapItems, plan.FilterItems, plan.FlatMapItems)


def find_deferrals(
    pipeline: plan.PipelinePlan,
    rebalances: Sequence[tuple[int, int]],
    inputs: Sequence[AnyInput],
    options: Options,
) -> dict[int, int]:
    """Map each stage that can defer steps on groups to the number of steps that it always runs.

    Args:
        rebalances: as in ``PlanWithSources``.
    """
    deferrals = {}
    for number, stage in enumerate(pipeline.stages, 1):
        if not isinstance(stage.output, plan.CollectGroups):
            continue
        operations = stage.output.operations
        if not operations or not _can_resume(pipeline, number, options):
            continue
        positions = [at for owner, at in rebalances if owner == number and at < len(operations)]
        if any(positions):
            position = min(filter(None, positions))
            # Later steps could depend on a side effect, such as a temporary file or a seed.
            if _only_compute(operations[:position]):
                deferrals[number] = position
        elif positions or (all(map(_is_small, inputs)) and _calls_other_code(operations)):
            deferrals[number] = 0
    return deferrals


def with_resuming_stage(
    pipeline: plan.PipelinePlan, deferrals: dict[int, int]
) -> plan.PipelinePlan:
    """Append a stage for the deferred steps, if the plan's last stage can defer any."""
    last = len(pipeline.stages)
    if last not in deferrals:
        return pipeline
    stage = plan.PlannedStage("steps on groups", (plan.Feed(StageInput(last)),), plan.StoreItems())
    return plan.PipelinePlan((*pipeline.stages, stage))


def _can_resume(pipeline: plan.PipelinePlan, number: int, options: Options) -> bool:
    """Return whether the next stage can run a stage's steps on groups without changing results."""
    stage, *later = pipeline.stages[number - 1 :]
    grouping = replace(stage, feeds=())
    # Only a reduce task can skip a whole group.
    if options.skip is not None or number == STAGES_MAX:
        return False
    if not all(type(operation) in _FUNCTIONS for operation in grouping.operations):
        return False
    readers = [one.output for one in later for feed in one.feeds if feed.input.stage == number]
    # Each reader would call the functions. Limits and origins depend on the stored items' numbers.
    if len(readers) > 1 or any(map(_counts_records, readers)):
        return False
    return can_start_with_few_tasks(plan.PipelinePlan((grouping, *later)), options)


def _counts_records(output: plan.StageOutput) -> bool:
    return isinstance(output, plan.StoreItems) and (output.with_origins or output.limit is not None)


def _is_small(data: AnyInput) -> bool:
    if isinstance(data, ItemInput):
        return data.length is not None and data.length <= SMALL_INPUT_ITEMS_MAX
    if isinstance(data, RingInput):
        return sum(map(get_split_bytes, data.splits)) <= SMALL_INPUT_BYTES_MAX
    is_file = isinstance(data, FileInput) and not data.pipes
    return is_file and data.size_bytes <= SMALL_INPUT_BYTES_MAX


def _calls_other_code(operations: Sequence[plan.ItemOperation]) -> bool:
    """Return whether the steps can do more than compute with built-in functions.

    Otherwise they are almost always quick on a small input, and another stage would only cost time.
    """
    functions = _list_functions(operations)
    # Users cannot put rebalance() inside map_groups to mark a slow function in plain Python.
    if any(issubclass(type(function), OnGroups) for function in functions):
        return True
    return HarmlessValues(_open_plan_function, None).find_reachable(functions) is None


def _only_compute(operations: Sequence[plan.ItemOperation]) -> bool:
    """Return whether the steps provably have no side effects and no state."""
    return find_stateless_codes(_list_functions(operations), _open_plan_function) is not None


def _list_functions(operations: Sequence[plan.ItemOperation]) -> tuple[Any, ...]:
    return tuple(one.function for one in operations if isinstance(one, _FUNCTIONS))


def _open_plan_function(value: Any) -> tuple[object, ...] | None:
    if value is plan.drop_contents:
        return ()
    return astuple(value) if issubclass(type(value), plan.PlanFunction) else None
