"""The one way from the steps of a pipeline to its plan."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.changed_variables import warn_of_changed_variables
from map_reduce.client.pipeline.frames import with_frame_types
from map_reduce.client.pipeline.planner import Planned, plan_pipeline, with_stored_groups
from map_reduce.execution.pipeline import plan
from map_reduce.job import Options
from map_reduce.session.cluster import Session


def compile_plan(
    last: steps.Step,
    action: steps.Step,
    output: plan.StageOutput,
    *operations: plan.ItemOperation,
    options: Options,
    session: Session,
    get_items: Callable[[Any], Any],
    runs: bool = True,
) -> Planned:
    """Plan the job of an action, which does ``operations`` and ``output`` with the items of a step.

    The passes run in this order. An option changes only those that name it.

    - ``frames.py`` gives frames their types, and ``earlier_runs.py`` runs what comes before the job.
    - ``pruning.py`` leaves out unseen columns, unless there is a cache or ``on_bad_record``.
    - ``placing.py`` gives items their places, for a seed or a sample.
    - ``planner.py`` cuts the stages. With a cache, it keeps the forms of released keys.
    - ``later_steps.py`` moves steps into reduce tasks, without a cache or ``on_bad_record``.

    The runner adds only what needs the data itself, such as its format (``recognition.py``).

    Args:
        get_items: see :func:`~map_reduce.client.pipeline.earlier_runs.with_earlier_runs`.
        runs: false if the plan is only shown.
    """
    last = with_frame_types(last)
    if has_limit_or_persist(last):
        from map_reduce.client.pipeline.earlier_runs import with_earlier_runs

        last = with_earlier_runs(last, get_items)
    if runs:
        warn_of_changed_variables(last)
    shows_items, is_cached = not isinstance(output, plan.CountItems), bool(options.cache)
    last = _with_fewer_columns(last, action, options, shows_items)
    last = _with_places(last, options, shows_items)
    planned = plan_pipeline(last, action, output, *operations, is_cached=is_cached)
    stages = planned.plan
    if any(stage.recuts_batches for stage in stages.stages):
        from map_reduce.client.cache.old_batches import keep_old_batches

        stages = keep_old_batches(session, stages, options)
    if is_cached:
        stages = with_stored_groups(stages)
    if len(stages.stages) > 1:
        from map_reduce.client.pipeline import later_steps

        stages = later_steps.with_later_steps(stages, options)
    return planned._replace(plan=stages)


def has_limit_or_persist(last: steps.Step) -> bool:
    """Whether a part of the pipeline can run as a job of its own."""
    kinds = steps.LimitStep, steps.PersistStep
    return any(isinstance(step, kinds) for step in steps.in_running_order(last))


def _with_fewer_columns(
    last: steps.Step, action: steps.Step, options: Options, shows_items: bool
) -> steps.Step:
    """Return the step without the columns of its tables that nothing can see."""
    reads = (one for one in steps.in_running_order(last) if isinstance(one, steps.ReadStep))
    if not any(getattr(source, "is_table", False) for one in reads for source in one.sources):
        return last
    from map_reduce.client.pipeline import pruning

    return pruning.prune_columns(last, action, options, shows_items=shows_items)


def _with_places(last: steps.Step, options: Options, shows_order: bool) -> steps.Step:
    """Return a step with the same items, whose random choices are the same on any cluster."""
    has_sample = any(isinstance(one, steps.SampleStep) for one in steps.in_running_order(last))
    if options.seed is None and not has_sample:
        return last
    from map_reduce.client.pipeline import placing

    return placing.place_items(last, options, shows_order=shows_order)
