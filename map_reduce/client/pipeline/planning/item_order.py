"""Finds the steps whose item order depends on the cluster, in a run without ``Options(seed=)``.

Some seed paths are derived from an order: from the position of a persisted item, or from the index
in a group's list that a ``flat_map`` expands. If that order can vary, a sample needs other seed
paths, or a sort. Orders that cannot vary get neither, because released samples depend on them.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Literal

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.probe_sides import (
    FindProbeSide,
    find_probed_side,
    guess_probe_side,
)
from map_reduce.client.pipeline.planning.side_sizes import ignores_order
from map_reduce.client.pipeline.steps import Step
from map_reduce.execution.pipeline import rows
from map_reduce.messages.stages import StageProgress
from map_reduce.plan import plan

Variation = Literal["none", "ties", "all"]
"""The part of an order that can vary. After a sort, only the order of ties can."""

_VARIATIONS: tuple[Variation, ...] = ("none", "ties", "all")


def choose_seed_path_basis(
    last: Step, pipeline: plan.PipelinePlan, stages: Sequence[StageProgress]
) -> steps.SeedPathBasis:
    """Return what identifies the items of ``last`` on any cluster, after a job has stored them."""
    find_side = partial(find_probed_side, pipeline, stages)
    if _find_variations(steps.topological_order(last), find_side)[last] != "all":
        return "position"
    step = last
    while step.is_filter or isinstance(step, steps.SampleStep | steps.RebalanceStep):
        step = step.inputs[0]
    if isinstance(step, steps.ReadStep) and step.seed_path_basis != "position":
        return step.seed_path_basis
    if isinstance(step, steps.GROUPING):
        return "key"
    # The rows of an aggregate contain their keys.
    is_unique = isinstance(step, steps.DistinctStep) or type(step.function) is rows.GroupAsRow
    return "unique content" if is_unique else "content"


def find_inputs_to_sort(ordered: list[Step], *, is_cached: bool) -> set[tuple[Step, Step]]:
    """Return the inputs to sort, so that each group that is expanded and sampled has a fixed order.

    Each element is a pair of a step and one of its inputs. Groups that are passed to cached calls
    are not sorted, because adding a sample would otherwise repeat these calls.
    """
    sampled = steps.find_upstream(ordered, steps.is_sample)
    expanded = steps.find_upstream(ordered, lambda step: step in sampled and _can_expand(step))
    needs_order = {step for step in expanded if _can_keep_value_order(step)}
    if not needs_order:
        return set()
    variations = _find_variations(ordered, guess_probe_side)
    found = set()
    if is_cached:
        needs_order -= _find_call_arguments(ordered)
    for step in reversed(ordered):
        if step not in needs_order:
            continue
        for earlier in _list_ordering_inputs(step, guess_probe_side):
            if variations[earlier] == "all":
                found.add((step, earlier))
            elif variations[earlier] == "ties":
                needs_order.add(earlier)
    return found


def find_varying_batches(ordered: list[Step]) -> set[Step]:
    """Return the ``map_batches`` steps whose results have varying positions."""
    batched = [*filter(steps.get_batch_size, ordered)]
    variations = _find_variations(ordered, guess_probe_side) if batched else {}
    return {step for step in batched if variations[step] == "all"}


def find_sampled_steps(ordered: list[Step]) -> set[Step]:
    """Return the ``sample`` steps, and the steps upstream of them that belong to the same job."""
    found = {*filter(steps.is_sample, ordered)}
    for step in reversed(ordered):
        if step in found and not steps.replaces_job(step):
            found.update(step.inputs)
    return found


def _find_variations(ordered: list[Step], find_side: FindProbeSide) -> dict[Step, Variation]:
    sampled = find_sampled_steps(ordered)
    variations: dict[Step, Variation] = {}
    # The steps that depend on persisted items in a varying order. A limit does not sort those.
    after_persist: set[Step] = set()
    for step in ordered:
        ordering = _list_ordering_inputs(step, find_side)
        is_broadcast = len(ordering) < len(step.inputs)
        earlier = (variations[one] for one in ordering)
        inherited: Variation = max(earlier, key=_VARIATIONS.index, default="none")
        is_shuffle = isinstance(step, (*steps.GROUPING, steps.DistinctStep, steps.JoinStep))
        if not is_shuffle and not after_persist.isdisjoint(step.inputs):
            after_persist.add(step)
        takes_positions = isinstance(step, steps.LimitStep) or steps.get_batch_size(step) > 0
        if isinstance(step, steps.ReadStep) and step.seed_path_basis != "position":
            after_persist.add(step)
            variations[step] = "all"
        elif isinstance(step, steps.ReadStep):
            is_unordered = any(source.is_unordered for source in step.sources)
            variations[step] = "all" if is_unordered else "none"
        elif is_shuffle and not is_broadcast:
            variations[step] = "all"
        elif isinstance(step, steps.SortStep):
            variations[step] = "none" if inherited == "none" else "ties"
        elif steps.replaces_job(step):
            variations[step] = "none"
        elif takes_positions and step in sampled and step not in after_persist:
            # The sample makes ``seed_paths.py`` sort the input of this step.
            variations[step] = "none"
        else:
            variations[step] = inherited
    return variations


def _find_call_arguments(ordered: list[Step]) -> set[Step]:
    """Return the steps whose items reach a managed call before any step expands them."""
    found: set[Step] = set()
    for step in reversed(ordered):
        is_call = isinstance(step.item_operation, plan.CallItems)
        if is_call or (step in found and not _can_expand(step)):
            found.update(step.inputs)
    return found


def _list_ordering_inputs(step: Step, find_side: FindProbeSide) -> tuple[Step, ...]:
    """Return the inputs whose order a step can keep. A broadcast join follows its probed side."""
    side = find_side(step) if isinstance(step, steps.JoinStep) else None
    return step.inputs if side is None else (step.inputs[side],)


def _can_keep_value_order(step: Step) -> bool:
    """Return whether a step's items can show the order of the values of each key."""
    return isinstance(step, steps.GroupStep | steps.ReduceStep) and not ignores_order(step)


def _can_expand(step: Step) -> bool:
    """Return whether a step can turn one item into several."""
    operation = step.item_operation
    if isinstance(operation, plan.CallItems):
        return operation.method == "flat_map"
    return isinstance(operation, plan.FlatMapItems | plan.ApplyReadyMade | plan.MapBatches)
