"""Decides which operations run in the reduce tasks of the shuffle before them.

Their feeds keep them, for the items that the tasks defer (``execution/pipeline/later_steps.py``).
"""

from __future__ import annotations

from itertools import takewhile

from msgspec.structs import replace

from map_reduce import reducers
from map_reduce.execution.pipeline import plan
from map_reduce.job import Options

_FUNCTIONS = (plan.MapItems, plan.FilterItems, plan.FlatMapItems, plan.ApplyReadyMade)
_KEYS = (plan.KeyItems, plan.KeyForJoin)


def with_later_steps(pipeline: plan.PipelinePlan, options: Options) -> plan.PipelinePlan:
    """Return the plan with operations in its reduce tasks.

    Only map tasks leave out single items, and only their work is kept in the cache.
    """
    if options.cache or options.skip is not None:
        return pipeline
    stages = (_extend(stage, number, pipeline) for number, stage in enumerate(pipeline.stages, 1))
    return replace(pipeline, stages=tuple(stages))


def _extend(stage: plan.PlannedStage, number: int, whole: plan.PipelinePlan) -> plan.PlannedStage:
    if not isinstance(stage.output, plan.Shuffle) or isinstance(stage.output, plan.CollectGroups):
        return stage  # the planner has given groups their operations, since they can be too large
    readers = [
        (feed.operations, later.output)
        for later in whole.stages
        for feed in later.feeds
        if feed.input.stage == number
    ]
    if not readers:
        return stage
    columns = zip(*(operations for operations, _ in readers), strict=False)
    shared = takewhile(lambda same: _can_move(same, stage.output), columns)
    moved = tuple(same[0] for same in shared)
    ends = [(operations[len(moved) :], output) for operations, output in readers]
    has_functions = any(isinstance(operation, _FUNCTIONS) for operation in moved)
    if not has_functions or not any(_pickles_items(*end) for end in ends):
        return stage
    (rest, output), *others = ends
    if rest or others:
        return replace(stage, later=plan.LaterSteps(moved))
    ignores_values = isinstance(output, plan.CountItems)
    is_reversed = isinstance(stage.output, plan.SortGroups) and stage.output.reverse
    combiner = None if is_reversed else _find_combiner(output)
    return replace(stage, later=plan.LaterSteps(moved, combiner, ignores_values))


def _can_move(same: tuple[plan.ItemOperation, ...], shuffle: plan.StageOutput) -> bool:
    """Whether all feeds have this operation next, and a reduce task can run it."""
    first = same[0]
    if any(
        operation.label != first.label or type(operation) is not type(first) for operation in same
    ):
        return False
    if isinstance(shuffle, plan.SortGroups) and shuffle.reverse:  # its output is turned round
        return isinstance(first, (plan.MapItems, plan.FilterItems, *_KEYS))
    return isinstance(first, _FUNCTIONS + _KEYS)


def _pickles_items(rest: tuple[plan.ItemOperation, ...], output: plan.StageOutput) -> bool:
    """Whether the next stage stores the items too, or needs only their number. Otherwise they need
    not pickle, or can be far more than that stage keeps."""
    if not all(isinstance(operation, plan.KeyForJoin) for operation in rest):
        return False
    if isinstance(output, plan.StoreItems):
        return output.limit is None
    if isinstance(output, plan.ReduceGroups):
        return output.combine is None and output.reduce is not reducers.count
    return True


def _find_combiner(output: plan.StageOutput) -> reducers.Reducer | None:
    reduce = output.reduce if isinstance(output, plan.ReduceGroups) else None
    return reduce if isinstance(reduce, reducers.Reducer) and reduce.combines else None
