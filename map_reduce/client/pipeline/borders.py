"""Decides what is skipped with a bad item after a join or a ``rebalance()`` within a stage.

A limit counts the row or group of that item once. If its other items failed in a later stage, they
would count again, and end a run that the limit allows. So under a limit they go on only if nothing
there can reject them (``docs/decisions/0072-a-limit-counts-a-row-once.md``).
"""

from __future__ import annotations

from msgspec.structs import astuple, replace

from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.placed_items import place_by_key
from map_reduce.execution.placed import without_place
from map_reduce.execution.step_failures import BorderLabel, CheckedBorderLabel, ClosedBorderLabel
from map_reduce.job import Options
from map_reduce.reducers import Reducer

_Operations = tuple[plan.ItemOperation, ...]

_INFALLIBLE_OPERATIONS = (plan.NumberTies, plan.KeepFirst)
_INFALLIBLE_FUNCTIONS = (plan.drop_key, plan.drop_contents, place_by_key, without_place)


def mark_borders(pipeline: plan.PipelinePlan, options: Options) -> plan.PipelinePlan:
    """Return the plan, in which the label of each border says how it treats a bad item."""
    stages = []
    for number, stage in enumerate(pipeline.stages, 1):
        output = stage.output
        feeds = []
        for feed in stage.feeds:
            kind = _choose_label(pipeline, number, feed, options)
            feeds.append(replace(feed, operations=_relabel(feed.operations, kind)))
        if isinstance(output, plan.CollectGroups):
            kind = _choose_label(pipeline, number, None, options)
            output = replace(output, operations=_relabel(output.operations, kind))
        stages.append(replace(stage, feeds=tuple(feeds), output=output))
    return plan.PipelinePlan(tuple(stages))


def for_earlier_job(options: Options) -> Options:
    """Return the options for the steps before a ``persist`` or a ``limit``. Their plan does not
    show the steps that follow."""
    return replace(options, separate_items=False) if _depends_on_later_steps(options) else options


def _depends_on_later_steps(options: Options) -> bool:
    has_limit = options.skip is not None and options.skip.share != 1
    return has_limit and options.separate_items is None


def _relabel(operations: _Operations, kind: type[BorderLabel]) -> _Operations:
    return tuple(
        replace(one, label=kind(*one.label))
        if isinstance(one, plan.ProbeBroadcast) or isinstance(one.label, BorderLabel)
        else one
        for one in operations
    )


def _choose_label(
    pipeline: plan.PipelinePlan, number: int, feed: plan.Feed | None, options: Options
) -> type[BorderLabel]:
    """Return the label for the borders of a stage's feed or, for None, of its steps on groups."""
    if not _depends_on_later_steps(options):
        return ClosedBorderLabel if options.separate_items is False else BorderLabel
    if _can_fail_after(pipeline, number):
        return ClosedBorderLabel
    output = pipeline.stages[number - 1].output
    if feed is None or not _can_reject_keys(output):
        return BorderLabel
    # A ready-made reducer has no side effects, so it can try the pairs of a row beforehand.
    # After a batch, nothing tells which pairs those are.
    has_batches = any(isinstance(one, plan.MapBatches) for one in feed.operations)
    return CheckedBorderLabel if _is_ready_made(output) and not has_batches else ClosedBorderLabel


def _can_fail_after(pipeline: plan.PipelinePlan, number: int) -> bool:
    """Whether an item that this stage stores can become a bad record."""
    stages = pipeline.stages
    # Totals all have the same form, so a step that only names columns takes all of them or none.
    has_totals = isinstance(stages[number - 1].output, plan.ReduceGroups | plan.CountGroups)
    reached = {number}
    for later, stage in enumerate(stages[number:], number + 1):
        for feed in stage.feeds:
            if feed.input.stage not in reached:
                continue
            reached.add(later)
            if isinstance(stages[feed.input.stage - 1].output, plan.StoreBest):
                continue  # it only sorts by the stored keys
            encodes_items = isinstance(stage.output, plan.WriteFiles) and not has_totals
            if encodes_items or _can_reject_keys(stage.output):
                return True
            if isinstance(stage.output, plan.CountGroups) and not has_totals:
                return True  # an item can be unusable as a key
            if any(_can_reject(operation, has_totals) for operation in feed.operations):
                return True
    return False


def _can_reject_keys(output: plan.StageOutput) -> bool:
    if isinstance(output, plan.CollectGroups):
        return any(_can_reject(operation, has_totals=False) for operation in output.operations)
    return isinstance(output, plan.ReduceGroups | plan.JoinGroups)


def _can_reject(operation: plan.ItemOperation, has_totals: bool) -> bool:
    function = getattr(operation, "function", None)
    is_infallible = any(function is known for known in _INFALLIBLE_FUNCTIONS)
    if is_infallible or isinstance(operation, _INFALLIBLE_OPERATIONS):
        return False
    return not has_totals or _has_user_function(astuple(operation))


def _has_user_function(value: object) -> bool:
    if isinstance(value, plan.PlanFunction):
        value = astuple(value)
    return callable(value) or (isinstance(value, tuple) and any(map(_has_user_function, value)))


def _is_ready_made(output: plan.StageOutput) -> bool:
    if not isinstance(output, plan.ReduceGroups) or output.combine is not None:
        return False
    return isinstance(output.reduce, Reducer) and not output.reduce.has_user_code
