"""Decides which operations run in the reduce tasks of the shuffle before them.

These operations also stay in their feeds, to handle the items that the tasks defer
(``execution/pipeline/later_steps.py``).
"""

from __future__ import annotations

from itertools import takewhile

from msgspec.structs import replace

from map_reduce import reducers
from map_reduce.execution.pipeline import plan

ITEMS_MIN = 200
"""A reduce task with fewer items defers them all. It would save nothing, and all other workers
would wait for its first slow item."""

_EXPANDING = (plan.FlatMapItems, plan.ApplyReadyMade)
_FUNCTIONS = (plan.MapItems, plan.FilterItems, *_EXPANDING)
_KEYS = (plan.KeyItems, plan.KeyForJoin)


def with_later_steps(pipeline: plan.PipelinePlan, only_joins: bool = False) -> plan.PipelinePlan:
    """Return the plan with operations in its reduce tasks, or only in those of its joins."""
    kind = plan.JoinGroups if only_joins else plan.Shuffle
    stages = (
        _extend(stage, number, pipeline) if isinstance(stage.output, kind) else stage
        for number, stage in enumerate(pipeline.stages, 1)
    )
    return replace(pipeline, stages=tuple(stages))


def _extend(stage: plan.PlannedStage, number: int, whole: plan.PipelinePlan) -> plan.PlannedStage:
    if isinstance(stage.output, plan.CollectGroups):
        return stage  # the planner has given groups their operations, since they can be too large
    readers = [
        (feed, later.output)
        for later in whole.stages
        for feed in later.feeds
        if feed.input.stage == number
    ]
    if not readers or _is_read_twice([feed for feed, _ in readers]):
        return stage
    columns = zip(*(feed.operations for feed, _ in readers), strict=False)
    shared = takewhile(lambda same: _can_move(same, stage.output), columns)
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
    """After ``a.concat(a)``, each copy of an item needs its own call. The feeds of a join differ in
    their conditions, and only one of them is read."""
    return len({feed.input for feed in feeds}) < len(feeds)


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


def _pickles_items(
    rest: tuple[plan.ItemOperation, ...], output: plan.StageOutput, expands: bool
) -> bool:
    """Whether the next stage stores the items too, or needs only their number. Otherwise they need
    not pickle, or can be far more than that stage keeps, or be frames whose types a file keeps."""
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
