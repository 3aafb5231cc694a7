"""Decides which items are skipped along with a bad item of a joined row, group or batch.

This applies to batches only with ``per_item``. A limit on bad records counts such a record once. If
its other items failed in a later stage, they would be counted again, and abort a run that is within
the limit. With a limit, they therefore continue only if no later step can reject them
(``docs/decisions/0072-bad-record-limits.md``).
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import astuple, replace

from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.placed_items import place_by_key
from map_reduce.execution.placed import without_place
from map_reduce.execution.step_failures import BorderLabel, BoundaryRule
from map_reduce.job import Options
from map_reduce.reducers import Reducer

_Operations = tuple[plan.ItemOperation, ...]
_Stages = tuple[plan.PlannedStage, ...]
_Part = plan.ItemOperation | plan.StageOutput

_TOTALS = (plan.ReduceGroups, plan.CountGroups)
_INFALLIBLE_FUNCTIONS = (plan.drop_key, plan.drop_contents, place_by_key, without_place)


def mark_boundaries(
    pipeline: plan.PipelinePlan, options: Options, is_earlier_job: bool
) -> plan.PipelinePlan:
    """Return the plan, with each boundary operation labelled with its rule for bad items.

    Args:
        is_earlier_job: whether the plan ends at a ``persist`` or a ``limit``.
    """
    fixed = _find_fixed_rule(options, is_earlier_job)
    is_requested = options.separate_items is not None

    def mark(operations: _Operations, number: int, *, in_reduce: bool) -> _Operations:
        if not any(map(_is_boundary, operations)):
            return operations
        rule = fixed or _choose_rule(pipeline.stages, number, in_reduce)
        # After a batch, results cannot be traced back to their rows, so they cannot be checked.
        if rule == "checked" and any(isinstance(op, plan.MapBatches) for op in operations):
            rule = "closed"
        return tuple(
            replace(op, label=BorderLabel.with_rule(op.label, rule, is_requested))
            if _is_boundary(op)
            else op
            for op in operations
        )

    stages = []
    for number, stage in enumerate(pipeline.stages, 1):
        feeds = tuple(
            replace(feed, operations=mark(feed.operations, number, in_reduce=False))
            for feed in stage.feeds
        )
        output = stage.output
        if isinstance(output, plan.CollectGroups):
            output = replace(output, operations=mark(output.operations, number, in_reduce=True))
        stages.append(replace(stage, feeds=feeds, output=output))
    return plan.PipelinePlan(tuple(stages))


def _find_fixed_rule(options: Options, is_earlier_job: bool) -> BoundaryRule | None:
    """Return the rule for all boundaries, or None if it depends on the plan's later steps."""
    if options.separate_items is not None:
        return "open" if options.separate_items else "closed"
    if options.skip is None or options.skip.share == 1:
        return "open"
    # The plan of an upstream job does not include the steps that follow it, so assume the worst.
    return "closed" if is_earlier_job else None


def _is_boundary(operation: plan.ItemOperation) -> bool:
    if isinstance(operation, plan.CallItems):
        # No release has skipped whole batches of with_column, so its items always fail
        # individually.
        return operation.policy.per_item and operation.rule is None
    return isinstance(operation, plan.ProbeBroadcast) or isinstance(operation.label, BorderLabel)


def _choose_rule(stages: _Stages, number: int, in_reduce: bool) -> BoundaryRule:
    stage = stages[number - 1]
    output = stage.output
    risks = [*filter(_can_reject, _iter_downstream_parts(stages, number))]
    if isinstance(output, _TOTALS):
        if isinstance(output, plan.CountGroups) and not risks:
            return "open"
        return (
            "checked"
            if _is_built_in(output) and all(map(_is_agnostic_to_totals, risks))
            else "closed"
        )
    if not in_reduce and _can_reject(output) and isinstance(output, plan.Shuffle):
        return "closed"
    if not risks:
        return "open"
    only_saves = all(isinstance(part, plan.WriteFiles) for part in risks)
    stores_groups = isinstance(output, plan.CollectGroups) and not in_reduce
    stores_items = not (stores_groups or isinstance(stage.call, plan.CallOnce))
    return "checked" if only_saves and stores_items else "closed"


def _iter_downstream_parts(stages: _Stages, number: int) -> Iterator[_Part]:
    """Yield the operations and outputs that the items of a stage can reach."""
    call = stages[number - 1].call
    # With dedupe, the next stages only copy the call results to the duplicate items.
    hands_out = isinstance(call, plan.CallOnce)
    reached = {number}
    for later, stage in enumerate(stages[number:], number + 1):
        for feed in stage.feeds:
            if feed.input.stage not in reached:
                continue
            reached.add(later)
            operations = feed.operations
            if hands_out and call and operations and operations[0].label == call.label:
                hands_out = False
                operations = operations[1:]
            sorts_stored_keys = isinstance(stages[feed.input.stage - 1].output, plan.StoreBest)
            if not (hands_out or sorts_stored_keys):
                yield from operations
                yield stage.output


def _can_reject(part: _Part) -> bool:
    """Return whether an operation or output can turn an item into a bad record.

    A sort cannot: if two keys are incomparable, the job fails regardless of the limit.
    """
    if isinstance(part, plan.CollectGroups):
        return any(map(_can_reject, part.operations))
    if isinstance(part, plan.StageOutput):
        return isinstance(part, (*_TOTALS, plan.JoinGroups, plan.WriteFiles))
    if isinstance(part, plan.NumberTies | plan.KeepFirst):
        return False
    function = getattr(part, "function", None)
    return not any(function is known for known in _INFALLIBLE_FUNCTIONS)


def _is_agnostic_to_totals(part: _Part) -> bool:
    """Return whether an operation or output treats all plain totals alike (``item_checks.py``).

    That is the case if it only refers to columns by name.
    """
    if isinstance(part, plan.WritePartitions):
        # Not every plain value is a valid folder name.
        return False
    if isinstance(part, plan.StageOutput):
        return isinstance(part, plan.WriteFiles | plan.CountGroups)
    return not _has_user_function(astuple(part))


def _has_user_function(value: object) -> bool:
    if isinstance(value, plan.PlanFunction):
        value = astuple(value)
    return callable(value) or (isinstance(value, tuple) and any(map(_has_user_function, value)))


def _is_built_in(output: plan.ReduceGroups | plan.CountGroups) -> bool:
    if isinstance(output, plan.CountGroups):
        return True
    reduce = output.reduce
    return output.combine is None and isinstance(reduce, Reducer) and not reduce.has_user_code
