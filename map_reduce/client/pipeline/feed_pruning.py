"""Leaves out unseen columns if stored rows have to stay whole.

That is so with ``on_bad_record``, whose bad records are shown whole, and in the stable plan for a
cache, whose entries have to serve whatever later steps come to see (``compiling.py``).

A task that meets a bad record starts over, and then reads whole rows (``execution/map/task.py``).
A later stage cannot do so, since it has only what was stored. So a feed leaves columns out only if
its output is the same with them: its rows end in it, as in ``select`` or ``aggregate``.
"""

from __future__ import annotations

from msgspec.structs import replace

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planner import Planned
from map_reduce.client.pipeline.pruning import PrunedSource, ends_rows
from map_reduce.execution.pipeline import plan


def prune_feeds(planned: Planned, last: steps.Step) -> plan.PipelinePlan:
    """Return the plan with the unread columns of its feeds.

    Args:
        last: the result of ``prune_columns``, from which the plan was made.
    """
    ending = {
        id(step.operation.function)
        for step in steps.in_running_order(last)
        if isinstance(step, steps.ItemStep)
        and isinstance(step.operation, plan.MapItems | plan.FlatMapItems)
        and ends_rows(step)
    }

    def is_end(operation: plan.ItemOperation) -> bool:
        if isinstance(operation, plan.MapItems | plan.FlatMapItems):
            return id(operation.function) in ending
        if isinstance(operation, plan.KeyForJoin):
            return operation.how in ("semi", "anti") and not operation.is_left
        return isinstance(operation, plan.KeyItems) and operation.purpose == "count"

    def prune(feed: plan.Feed, output: plan.StageOutput) -> plan.Feed:
        source = None if feed.input.stage else planned.sources[feed.input.source]
        has_end = isinstance(output, plan.CountItems) or any(map(is_end, feed.operations))
        if has_end and isinstance(source, PrunedSource):
            return replace(feed, unread=source.unread)
        return feed

    stages = (
        replace(stage, feeds=tuple(prune(feed, stage.output) for feed in stage.feeds))
        for stage in planned.plan.stages
    )
    return replace(planned.plan, stages=tuple(stages))
