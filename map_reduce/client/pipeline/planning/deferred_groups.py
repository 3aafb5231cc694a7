"""Decides which steps on groups, or after a ``flat_map``, a task can defer to the next stage.

``execution/pipeline/group_deferral.py`` explains why and when it does so.
"""

from __future__ import annotations

import inspect
from collections.abc import Container, Sequence
from typing import Any

from msgspec.structs import astuple, replace

from map_reduce.analysis.bytecode import has_identity_test, has_loop, inner_code
from map_reduce.analysis.harmless import HarmlessValues, find_stateless_codes
from map_reduce.client.inputs.kinds import AnyInput, FileInput, ItemInput, RingInput
from map_reduce.client.pipeline.planning.small_start import can_start_with_few_tasks
from map_reduce.execution.pipeline.group_functions import OnGroups
from map_reduce.job import Options
from map_reduce.messages import get_split_bytes
from map_reduce.messages.stages import STAGES_MAX, StageInput
from map_reduce.plan import plan
from map_reduce.shipping.function_state import list_user_code

SMALL_INPUT_BYTES_MAX, SMALL_INPUT_ITEMS_MAX = 2 << 20, 50_000
"""Maximum size of an input whose groups are stored before their steps are known to be slow."""

_FUNCTIONS = (plan.MapItems, plan.FilterItems, plan.FlatMapItems)


def find_deferrals(
    pipeline: plan.PipelinePlan,
    rebalances: Sequence[tuple[int, int]],
    inputs: Sequence[AnyInput],
    options: Options,
    *,
    can_end_early: bool,
) -> dict[int, plan.Deferral]:
    """Return the stages that can defer steps, by number.

    Args:
        rebalances: as in ``PlanWithSources``.
        can_end_early: whether a stage that is appended for deferred steps runs only if needed.
    """
    deferrals: dict[int, plan.Deferral] = {}
    for number, stage in enumerate(pipeline.stages, 1):
        has_groups = isinstance(stage.output, plan.CollectGroups)
        # Deferring then costs nothing unless it happens.
        is_free = can_end_early and number == len(pipeline.stages)
        if not (has_groups or (is_free and _is_plain_map(stage, pipeline, deferrals))):
            continue
        operations = stage.last_operations
        if not operations or not _can_resume(pipeline, number, options):
            continue
        positions = [at for owner, at in rebalances if owner == number and at < len(operations)]
        if any(positions):
            position = min(filter(None, positions))
            if _only_compute(operations[:position]):
                deferrals[number] = plan.Deferral(position, is_eager=True)
        elif positions:
            deferrals[number] = plan.Deferral(0, is_eager=True)
        else:
            position = count_expanding_steps(operations)
            is_eager = has_groups and all(map(is_small, inputs)) and _calls_other_code(operations)
            if is_eager or (position and is_free and can_be_slow(operations[position:])):
                deferrals[number] = plan.Deferral(position, is_eager)
    return deferrals


def with_resuming_stage(
    pipeline: plan.PipelinePlan, deferrals: Container[int]
) -> plan.PipelinePlan:
    """Append a stage for the deferred steps, if the plan's last stage can defer any."""
    last = len(pipeline.stages)
    if last not in deferrals:
        return pipeline
    has_groups = isinstance(pipeline.stages[-1].output, plan.CollectGroups)
    name = "steps on groups" if has_groups else "steps after flat_map"
    stage = plan.PlannedStage(name, (plan.Feed(StageInput(last)),), plan.StoreItems())
    return plan.PipelinePlan((*pipeline.stages, stage))


def _is_plain_map(
    stage: plan.PlannedStage, pipeline: plan.PipelinePlan, deferrals: Container[int]
) -> bool:
    """Return whether a stage stores all results of a single feed, which resumes no other steps."""
    earlier = stage.feeds[0].input.stage
    resumes = earlier in deferrals or (earlier and pipeline.stages[earlier - 1].later)
    stores_all = type(stage.output) is plan.StoreItems and not _counts_records(stage.output)
    return stores_all and len(stage.feeds) == 1 and not resumes


def count_expanding_steps(operations: Sequence[plan.ItemOperation]) -> int:
    """Count the steps up to the last ``flat_map`` whose items other workers could take, if any."""
    count = 0
    for at, operation in enumerate(operations[:-1], 1):
        if isinstance(operation, plan.FlatMapItems):
            if inspect.isgeneratorfunction(operation.function) or not _only_compute(
                operations[:at]
            ):
                break
            count = at
    # A copy of a string or a tuple would no longer be the marker with which a step compares it.
    codes = list_user_code(_list_functions(operations))[0] if count else []
    parts = (part for code in codes for part in inner_code(code))
    return 0 if any(map(has_identity_test, parts)) else count


def _can_resume(pipeline: plan.PipelinePlan, number: int, options: Options) -> bool:
    """Return whether the next stage can run a stage's last steps without changing results."""
    stage, *later = pipeline.stages[number - 1 :]
    deferring = replace(stage, feeds=()) if isinstance(stage.output, plan.Shuffle) else stage
    # Only the task that reads a group or a record can skip it as a whole.
    if options.skip is not None or number == STAGES_MAX:
        return False
    if not all(type(operation) in _FUNCTIONS for operation in deferring.operations):
        return False
    readers = [one.output for one in later for feed in one.feeds if feed.input.stage == number]
    # Each reader would call the functions. Limits and origins depend on the stored items' numbers.
    if len(readers) > 1 or any(map(_counts_records, readers)):
        return False
    return can_start_with_few_tasks(plan.PipelinePlan((deferring, *later)), options)


def _counts_records(output: plan.StageOutput) -> bool:
    return isinstance(output, plan.StoreItems) and (output.with_origins or output.limit is not None)


def is_small(data: AnyInput) -> bool:
    """Return whether storing an input's items takes little time."""
    if isinstance(data, ItemInput):
        return data.length is not None and data.length <= SMALL_INPUT_ITEMS_MAX
    if isinstance(data, RingInput):
        return sum(map(get_split_bytes, data.splits)) <= SMALL_INPUT_BYTES_MAX
    is_file = isinstance(data, FileInput) and not data.pipes
    return is_file and data.size_bytes <= SMALL_INPUT_BYTES_MAX


def can_be_slow(operations: Sequence[plan.ItemOperation]) -> bool:
    """Return whether the steps call more than built-in functions, or have a loop of their own."""
    found = HarmlessValues(_open_plan_function, None).find_reachable(_list_functions(operations))
    return found is None or any(map(has_loop, found.codes))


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
    """Return whether the steps provably have no side effects and no state.

    Later steps could depend on a side effect, such as a temporary file or a seed.
    """
    return find_stateless_codes(_list_functions(operations), _open_plan_function) is not None


def _list_functions(operations: Sequence[plan.ItemOperation]) -> tuple[Any, ...]:
    return tuple(one.function for one in operations if isinstance(one, _FUNCTIONS))


def _open_plan_function(value: Any) -> tuple[object, ...] | None:
    if value is plan.drop_contents:
        return ()
    return astuple(value) if issubclass(type(value), plan.PlanFunction) else None
