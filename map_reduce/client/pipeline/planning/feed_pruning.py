"""Prunes unused columns in the cases where stored rows must stay complete.

There are two such cases. With ``on_bad_record``, bad records are reported in full. In the stable
plan for the cache, entries must stay valid whichever columns later steps use (``compiler.py``).

A task that encounters a bad record starts over and reads complete rows (``execution/map/task.py``).
A later stage cannot do that, because it has only the stored data. A feed therefore prunes columns
in only two cases: if pruning does not change its output, because a step such as ``select`` or
``aggregate`` replaces the rows within the feed, or if no later stage can fail on a row
(``safe_steps.py``).
"""

from __future__ import annotations

from msgspec.structs import replace

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.planner import PlanWithSources
from map_reduce.client.pipeline.planning.pruning import PrunedSource, replaces_rows
from map_reduce.plan import plan


def prune_feeds(
    planned: PlanWithSources, last: steps.Step, *, stores_whole: bool
) -> plan.PipelinePlan:
    """Return the plan, with each feed's ``unread`` columns set where pruning is safe.

    Args:
        last: the result of ``prune_columns``, from which the plan was built.
        stores_whole: whether stored rows must stay complete.
    """
    ending = {
        id(step.operation.function)
        for step in steps.topological_order(last)
        if isinstance(step, steps.ItemStep)
        and isinstance(step.operation, plan.MapItems | plan.FlatMapItems)
        and replaces_rows(step)
    }

    def is_terminal_operation(operation: plan.ItemOperation) -> bool:
        if isinstance(operation, plan.MapItems | plan.FlatMapItems):
            return id(operation.function) in ending
        if isinstance(operation, plan.KeyForJoin):
            return operation.how in ("semi", "anti") and not operation.is_left
        return isinstance(operation, plan.KeyItems) and operation.purpose == "count"

    def prune(feed: plan.Feed, output: plan.StageOutput) -> plan.Feed:
        source = None if feed.input.stage else planned.sources[feed.input.source]
        has_end = isinstance(output, plan.CountItems) or any(
            map(is_terminal_operation, feed.operations)
        )
        # Reading a bad row again in full would repeat its call.
        if any(isinstance(operation, plan.FusedOperation) for operation in feed.operations):
            return feed
        if (has_end or not stores_whole) and isinstance(source, PrunedSource):
            return replace(feed, unread=source.unread)
        return feed

    stages = (
        replace(stage, feeds=tuple(prune(feed, stage.output) for feed in stage.feeds))
        for stage in planned.plan.stages
    )
    return replace(planned.plan, stages=tuple(stages))
