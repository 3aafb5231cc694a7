"""Warns about costly steps that the cache does not cover, because a ``limit`` stops their tasks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.costly_steps import find_costly_steps
from map_reduce.client.pipeline.planning.planner import STREAMING
from map_reduce.plan.plan import CallItems
from map_reduce.util.user_warnings import warn


def warn_about_limited_steps(last: steps.Step, *, is_limited: bool, per_item: bool = False) -> None:
    """Warn if every run repeats a costly step because a ``limit`` follows it.

    Args:
        is_limited: whether the pipeline is the separate job that computes the input of a limit.
        per_item: whether the run caches slow calls by item.
    """
    limited = [*_list_streamed_steps(last)] if is_limited else []
    limited += _list_steps_fused_with_limits(last)
    if not limited:
        return
    # Imported lazily, because most pipelines have no limit.
    from map_reduce.execution.cache.by_item.sites import list_sites

    for step in find_costly_steps(last):
        if step not in limited or step.function is None or _has_call_limits(step):
            continue
        remedy = "Limit the step's input instead"
        if step.item_operation is not None and list_sites(step.item_operation):
            if per_item:
                continue
            remedy = (
                "If each result depends only on its item, pass "
                "Options(cache=Cache(per_item=True)). Otherwise, limit the step's input instead"
            )
        warn(
            f"every run repeats {step.name} at {step.place}, because the cache does not store "
            f"work that limit() can stop early. {remedy}",
            subject="steps before a limit",
        )
        return


def _list_streamed_steps(last: steps.Step) -> Iterator[steps.Step]:
    """Yield the steps that run only until ``last`` has produced enough items."""
    unseen = [last]
    while unseen:
        if isinstance(step := unseen.pop(), STREAMING):
            yield step
            unseen += step.inputs


def _list_steps_fused_with_limits(last: steps.Step) -> Iterator[steps.Step]:
    """Yield the steps that run in the same tasks as a limit of this job."""
    ordered = steps.topological_order(last)
    consumers = Counter(earlier for step in ordered for earlier in step.inputs)
    unseen = [step.inputs[0] for step in ordered if isinstance(step, steps.LimitStep)]
    while unseen:
        step = unseen.pop()
        # A branch or a step with call limits ends its stage, which is cached as usual.
        call = step.item_operation
        ends_stage = consumers[step] > 1 or (isinstance(call, CallItems) and call.policy.has_limits)
        if isinstance(step, steps.ItemStep | steps.ConcatStep) and not ends_stage:
            yield step
            unseen += step.inputs


def _has_call_limits(step: steps.Step) -> bool:
    return isinstance(step.item_operation, CallItems)
