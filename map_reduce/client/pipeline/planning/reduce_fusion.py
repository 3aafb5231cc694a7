"""Decides which operations are fused into the reduce tasks of the preceding shuffle.

These operations also stay in their feeds, to handle the items that the tasks defer
(``execution/pipeline/later_steps.py``).
"""

from __future__ import annotations

from itertools import takewhile

from msgspec.structs import replace

from map_reduce import reducers
from map_reduce.plan import plan

ITEMS_MIN = 200
"""Minimum number of items for which a reduce task runs the fused operations itself.

With fewer items, it defers them all. Fusion would save nothing, and all other workers would have
to wait for the task's first slow item.
"""

_EXPANDING = (plan.FlatMapItems, plan.ApplyReadyMade)
_FUNCTIONS = (plan.MapItems, plan.FilterItems, *_EXPANDING)
_KEYS = (plan.KeyItems, plan.KeyForJoin)


def fuse_into_reduce_tasks(
    pipeline: plan.PipelinePlan, only_joins: bool = False
) -> plan.PipelinePlan:
    """Fuse later operations into the reduce tasks of all shuffles, or only of joins."""
    kind = plan.JoinGroups if only_joins else plan.Shuffle
    stages = (
        _extend(stage, number, pipeline) if isinstance(stage.output, kind) else stage
        for number, stage in enumerate(pipeline.stages, 1)
    )
    return replace(pipeline, stages=tuple(stages))


def _extend(stage: plan.PlannedStage, number: int, whole: plan.PipelinePlan) -> plan.PlannedStage:
    if isinstance(stage.output, plan.CollectGroups):
        # The planner has already fused operations into group stages, because groups can be too
        # large to store.
        return stage
    readers = [
        (feed, later.output)
        for later in whole.stages
        for feed in later.feeds
        if feed.input.stage == number
    ]
    if not readers or _is_read_twice([feed for feed, _ in readers]):
        return stage
    columns = zip(*(feed.operations for feed, _ in readers), strict=False)
    shared = takewhile(lambda same: _can_fuse_operation(same, stage.output), columns)
    moved = tuple(same[0] for same in shared)
    ends = [(feed.operations[len(moved) :], output) for feed, output in readers]
    has_functions = any(isinstance(operation, _FUNCTIONS) for operation in moved)
    expands = any(isinstance(operation, _EXPANDING) for operation in moved)
    if not has_functions or not any(_pickles_items(*end, expands) for end in ends):
        return stage
    (rest, output), *others = ends
    if rest or others:
        return replace(stage, later=plan.LaterSteps(moved, items_min=ITEMS_MIN))
    ignores_values = isinstance(output, plan.CountItems)
    is_reversed = isinstance(stage.output, plan.SortGroups) and stage.output.reverse
    combiner = None if is_reversed else _find_combiner(output)
    return replace(stage, later=plan.LaterSteps(moved, combiner, ignores_values, ITEMS_MIN))


def _is_read_twice(feeds: list[plan.Feed]) -> bool:
    """Return whether two feeds read the same input under the same condition.

    After ``a.concat(a)``, each copy of an item needs its own call. The feeds of a join do not
    count, because their conditions differ, and only one of them is read.
    """
    return len({feed.input for feed in feeds}) < len(feeds)


def _can_fuse_operation(same: tuple[plan.ItemOperation, ...], shuffle: plan.StageOutput) -> bool:
    """Return whether all feeds have the same next operation, and a reduce task can run it."""
    first = same[0]
    if any(
        operation.label != first.label or type(operation) is not type(first) for operation in same
    ):
        return False
    if isinstance(shuffle, plan.SortGroups) and shuffle.reverse:
        # The task's output is reversed, so only operations with at most one result per item can be
        # fused.
        return isinstance(first, (plan.MapItems, plan.FilterItems, *_KEYS))
    return isinstance(first, _FUNCTIONS + _KEYS)


def _pickles_items(
    rest: tuple[plan.ItemOperation, ...], output: plan.StageOutput, expands: bool
) -> bool:
    """Return whether the next stage would pickle the items anyway, or needs only their number.

    Otherwise fusion is unsafe: the items might be unpicklable, far more numerous than what that
    stage keeps, or data frames whose types a saved file must preserve.
    """
    if not all(isinstance(operation, plan.KeyForJoin) for operation in rest):
        return False
    if isinstance(output, plan.StoreItems):
        return output.limit is None
    if isinstance(output, plan.ReduceGroups):
        return output.combine is None and output.reduce is not reducers.count
    if isinstance(output, plan.CountGroups | plan.FirstOfGroups | plan.StoreBest | plan.WriteFiles):
        return not expands
    return True


def _find_combiner(output: plan.StageOutput) -> reducers.Reducer | None:
    reduce = output.reduce if isinstance(output, plan.ReduceGroups) else None
    return reduce if isinstance(reduce, reducers.Reducer) and reduce.combines else None
