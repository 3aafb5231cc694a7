"""The single entry point for compiling the steps of a pipeline into a plan."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.changed_variables import warn_of_changed_variables
from map_reduce.client.pipeline.planning.flows import find_head
from map_reduce.client.pipeline.planning.frames import with_frame_types
from map_reduce.client.pipeline.planning.planner import (
    CallColumns,
    Planned,
    plan_pipeline,
    with_stored_groups,
)
from map_reduce.client.pipeline.runner import PipelineRunner, find_unknown_source
from map_reduce.execution.pipeline import plan
from map_reduce.job import Options
from map_reduce.util.user_warnings import no_warnings

_BAD_RECORDS = "on_bad_record: the rows are stored, and a bad one is shown whole"


class _PlanReuse(NamedTuple):
    """How much of a plan the cache has, with the most important metric first.

    Both plans can share the entries of their steps. The stored stages then show which plan has run
    before. Only that plan is sure to give the same parts again, for which later work has entries.
    """

    costly_steps: float
    steps: float
    share_of_stages: float


def compile_plan(
    last: steps.Step,
    action: steps.Step,
    output: plan.StageOutput,
    *operations: plan.ItemOperation,
    options: Options,
    runner: PipelineRunner,
    get_items: Callable[[Any], Any],
    runs: bool = True,
    persists: bool = False,
    is_earlier_job: bool = False,
) -> Planned:
    """Plan the job of an action, which does ``operations`` and ``output`` with the items of a step.

    With a cache, a pipeline of cheap steps gets the same plan as without. One with a costly step
    (``costly_steps.py``), a version or ``on_bad_record`` gets the *stable* plan, whose keys depend
    neither on later steps nor on the release. So do the steps before a ``persist``, whose output
    decides the keys of later steps. A pipeline that only computes takes the other plan if the cache
    has more for that one. The passes run in this order:

    ============  ========================  =======================================================
    pass          option                    change, and its reason
    ============  ========================  =======================================================
    frames        none
    earlier_runs  none
    pruning       on_bad_record, stable     Stored rows stay whole: a bad record is shown whole,
                                            and a later step can come to see more columns.
    placing       seed, or a sample         Items get places, which decide their random numbers.
                  stable                    So do those of steps that cannot draw.
    planner       stable                    Sides of joins are stored before they meet, so that
                                            each keeps its entries. Batches for calls are cut by
                                            content. Joins, sorts and distinct keep their forms.
                  on_bad_record             Filters do not count for the choice of a join's stored
                                            side, which decides how a limit counts bad pairs.
    feed_pruning  on_bad_record, stable     Runs only then, for the feeds that store no rows.
    old_batches   stable                    Keeps the batches of 0.3 if their results are cached.
    borders       on_bad_record             Decides whether a bad pair is skipped alone.
    stored groups cache                     Steps on groups get a stage that can be stored.
    later_steps   on_bad_record, stable     Left out: only map tasks skip single items, and only
                                            they keep their work if a later step changes.
    ============  ========================  =======================================================

    If no step can fail for a stored row (``safe_steps.py``), ``on_bad_record`` changes neither the
    columns nor the sides, and joins get their later steps.

    The runner adds only what needs the data itself, such as its format
    (``client/pipeline/detected_formats.py``).

    Args:
        get_items: see :func:`~map_reduce.client.pipeline.upstream_runs.with_earlier_runs`.
        runs: false if the plan is only shown.
        persists: whether the action is a ``persist``.
        is_earlier_job: whether it is a ``persist`` or a ``limit``, which other steps follow.
    """
    last = with_frame_types(last)
    if has_limit_or_persist(last):
        from map_reduce.client.pipeline.upstream_runs import with_earlier_runs

        last = with_earlier_runs(last, get_items)
    if runs:
        warn_of_changed_variables(last)
    # make(reason) returns the stable plan, and make("") the tuned one.
    make = partial(_run_passes, last, action, output, operations, runner, options, is_earlier_job)
    if not options.cache:
        return make("")
    if reason := _explain_stable_options(options):
        return make(reason)
    from map_reduce.client.pipeline.planning.costly_steps import find_costly_steps

    costly, only_compute = find_costly_steps(last)
    if costly:
        reason = f"the cache, since {costly[0].name} at {costly[0].place} can be costly"
    elif persists:
        reason = "the cache, since the steps after persist() can be costly"
    usual = make(reason)
    has_limit = isinstance(output, plan.StoreItems) and output.limit is not None
    reads_head = has_limit and find_head(usual.plan.stages) == 0
    if reads_head or not only_compute:  # the beginning of an input is read without entries
        return usual
    # An earlier run can have stored its work under the keys of the other plan
    # (docs/decisions/0058-the-cache-has-two-plans.md).
    with no_warnings():  # the run gives them
        other = make("" if reason else "the entries that the cache has")
        stable, tuned = (usual, other) if reason else (other, usual)
        if stable.plan == tuned.plan and not any(source.unread for source in tuned.sources):
            return usual
        # Measuring the reuse would read the source, which can use it up.
        if find_unknown_source(stable) is not None:
            return stable
        measure = partial(_measure_reuse, costly=costly, runner=runner, options=options)
        reuse = measure(other)
        # The entries of cheap steps alone are no reason to store costly ones under tuned keys.
        is_worthwhile = reuse.costly_steps if costly and not persists else any(reuse)
        return other if is_worthwhile and reuse > measure(usual) else usual


def _run_passes(
    last: steps.Step,
    action: steps.Step,
    output: plan.StageOutput,
    operations: tuple[plan.ItemOperation, ...],
    runner: PipelineRunner,
    options: Options,
    is_earlier_job: bool,
    stable_for: str,
) -> Planned:
    """Run the passes from pruning on. ``stable_for`` is the reason for a stable plan, or ""."""
    is_cached = bool(options.cache)
    is_stable = bool(stable_for)
    if is_cached and not is_stable:
        # The tuned plan is that of a run without a cache, so the passes must not see the option.
        options = replace(options, cache=False)
    skips = options.skip is not None
    reads_table = any(one.is_table for one in steps.list_sources(steps.in_running_order(last)))
    # Whether a row can still be skipped after a stage has stored it.
    can_skip_late = skips
    if skips and reads_table and not is_stable:
        from map_reduce.client.pipeline.planning.safe_steps import are_stored_rows_safe

        can_skip_late = not are_stored_rows_safe(last, None if operations else output)
    has_default = any(plan.has_default(one.item_operation) for one in steps.in_running_order(last))
    # The reason why stored rows keep all their columns, or "" if they can be pruned.
    whole_for = stable_for or (_BAD_RECORDS if can_skip_late or has_default else "")
    shows_items = not isinstance(output, plan.CountItems)
    pruned = last
    if reads_table:
        from map_reduce.client.pipeline.planning.pruning import prune_columns

        pruned = prune_columns(
            last, action, shows_items=shows_items, whole_for=whole_for, skips=skips
        )
    placed = _with_places(pruned, options, shows_items)
    planned = plan_pipeline(
        placed,
        action,
        output,
        *operations,
        is_stable=is_stable,
        skips=skips,
        keeps_sides=can_skip_late,
    )
    stages = planned.plan
    if (whole_for or skips) and reads_table:
        from map_reduce.client.pipeline.planning.feed_pruning import prune_feeds

        stages = prune_feeds(planned, pruned, stores_whole=bool(whole_for))
    if any(stage.recuts_batches for stage in stages.stages):
        from map_reduce.client.pipeline.planning.legacy_batches import keep_old_batches

        stages = keep_old_batches(runner.session, stages, options)
    if skips:
        from map_reduce.client.pipeline.planning.skip_boundaries import mark_borders

        stages = mark_borders(stages, options, is_earlier_job)
    if is_cached:
        stages = with_stored_groups(stages)
    if len(stages.stages) > 1 and not whole_for:
        from map_reduce.client.pipeline.planning import reduce_fusion

        stages = reduce_fusion.with_later_steps(stages, only_joins=skips)
    return planned._replace(
        plan=stages,
        is_copied=lambda source: shows_items and _is_copied(source, pruned),
        call_columns=_list_call_columns(last) if is_cached else (),
    )


def _list_call_columns(last: steps.Step) -> CallColumns:
    from map_reduce.client.pipeline.planning.known_columns import find_columns

    return tuple(
        (call.function, find_columns(step.inputs[0]))
        for step in steps.in_running_order(last)
        if isinstance(call := step.item_operation, plan.CallItems) and call.columns is None
    )


def _is_copied(source: steps.SourceFacts, last: steps.Step) -> bool:
    from map_reduce.client.pipeline.planning import pruning

    return source in pruning.list_copied_sources(last)


def _explain_stable_options(options: Options) -> str:
    """Say why the options of a run with a cache need the stable plan; "" if they do not."""
    assert options.caching is not None
    if options.caching.version is not None:
        return "the version of the cache, whose entries outlast edits"
    # The stages decide which items are skipped with a bad one.
    return "" if options.skip is None else _BAD_RECORDS


def _measure_reuse(
    planned: Planned, costly: list[steps.Step], runner: PipelineRunner, options: Options
) -> _PlanReuse:
    """Return how much of a plan the cache has, without running it."""
    cache = runner.open_cache(planned, options)
    shares, stages = cache.measure_reuse(runner.session.capacity()[0])
    names = tuple(f"{step.name} at {step.place}" for step in costly)
    of_costly = sum(share for label, share in shares.items() if label.endswith(names))
    return _PlanReuse(of_costly, sum(shares.values()), stages)


def has_limit_or_persist(last: steps.Step) -> bool:
    """Whether a part of the pipeline can run as a job of its own."""
    kinds = steps.LimitStep, steps.PersistStep
    return any(isinstance(step, kinds) for step in steps.in_running_order(last))


def _with_places(last: steps.Step, options: Options, shows_order: bool) -> steps.Step:
    """Return a step with the same items, whose random choices are the same on any cluster."""
    has_sample = any(isinstance(one, steps.SampleStep) for one in steps.in_running_order(last))
    if options.seed is None and not has_sample:
        return last
    from map_reduce.client.pipeline.planning import seed_paths

    return seed_paths.place_items(last, options, shows_order=shows_order)
