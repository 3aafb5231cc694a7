"""The single entry point for compiling the steps of a pipeline into a plan."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.changed_variables import check_variables
from map_reduce.client.pipeline.planning.frames import with_frame_types
from map_reduce.client.pipeline.planning.planner import (
    CallColumns,
    PlanWithSources,
    plan_pipeline,
    with_stored_groups,
)
from map_reduce.client.pipeline.runner import PipelineRunner
from map_reduce.errors import ConfigError
from map_reduce.job import Cache, Options
from map_reduce.plan import plan

_BAD_RECORDS = "on_bad_record, which reports bad rows in full"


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
) -> PlanWithSources:
    """Plan the job for an action, which applies ``operations`` and ``output`` to ``last``.

    With the cache, a pipeline of cheap steps gets the same *tuned* plan as without it. A pipeline
    with a costly step (``costly_steps.py``), a cache version or ``on_bad_record`` gets the *stable*
    plan, whose cache keys depend neither on later steps nor on the planner's tuning. So do the
    steps before a ``persist``, whose output determines the keys of later steps.

    The passes run in this order:

    =============  =====================  =========================================================
    pass           depends on             effect, and its reason
    =============  =====================  =========================================================
    frames         nothing
    upstream_runs  seed and cache         Cached calls after a limit keep their seed paths.
    pruning        on_bad_record, stable  Stored rows keep all columns: a bad record is shown in
                                          full, and a later step may be edited to use more columns.
    seed_paths     seed, or a sample      Items get seed paths, which seed their random numbers.
                   stable                 This includes steps that cannot draw random numbers.
    planner        stable                 Both sides of a join are stored first, so that each keeps
                                          its cache entries. Batches for calls are split by
                                          content. Joins, sorts and distinct keep their released
                                          forms.
                   on_bad_record          Filters do not affect which side of a join is stored.
    feed_pruning   on_bad_record, stable  Runs only in these cases, for feeds that store no rows.
    old batches    stable                 Keeps the batches of 0.3 if their results are cached.
    stored groups  cache                  Steps on groups get a stage that can be cached.
    reduce_fusion  on_bad_record, stable  Omitted: only map tasks can skip single items, and only
                                          their work stays cached if a later step changes.
    =============  =====================  =========================================================

    If no step can fail on a stored row (``safe_steps.py``), ``on_bad_record`` affects neither the
    columns nor the join sides, and later steps are still fused into the reduce tasks of joins.

    The runner adds only the details that depend on the data itself, such as its format
    (``client/pipeline/detected_formats.py``).

    Args:
        get_items: see
            :func:`~map_reduce.client.pipeline.upstream_runs.substitute_upstream_results`.
        runs: false if the plan is only displayed.
        persists: whether the action is a ``persist``.
        is_earlier_job: whether the action is a ``persist`` or a ``limit`` that other steps follow.
    """
    if options.skip is not None and options.separate_items is False:
        raise ConfigError(
            "separate_items=False is not supported: only the item that fails is skipped. To skip "
            "all items of a record together, run their steps inside the function of flat_map, and "
            "return a list. Then remove the option"
        )
    # In an iteration, these are the steps of all earlier rounds, so sort them only once.
    ordered = with_frame_types(steps.topological_order(last))
    last = ordered[-1]
    has_limit = isinstance(output, plan.StoreItems) and output.limit is not None
    if runs:
        for step in steps.list_steps_to_run(ordered):
            check_variables(step.variables, step.name, step.place)
    if runs and options.cache:
        from map_reduce.client.cache.call_keys import check_namesakes
        from map_reduce.client.cache.outdated_work import check_outdated_work
        from map_reduce.client.pipeline.planning.costly_steps import name_costly_work

        # This precedes the jobs for any limit or persist, which can make calls too.
        is_by_item = isinstance(options.cache, Cache) and options.cache.per_item
        name = partial(name_costly_work, ordered, is_preview=has_limit and not is_by_item)
        check_outdated_work(runner.session, name)
        calls = (
            (f"{step.name} at {step.place}", call)
            for step in ordered
            if isinstance(call := step.item_operation, plan.CallItems)
        )
        check_namesakes(runner.session, options, calls)
    if has_limit_or_persist(ordered):
        from map_reduce.client.pipeline.upstream_runs import substitute_upstream_results

        last = substitute_upstream_results(ordered, get_items, options, runs=runs)
    if runs and options.seed is not None:
        from map_reduce.client.pipeline.planning.seed_names import keep_seed_names

        last = keep_seed_names(last, options)
    # make(reason) returns the stable plan, and make("") returns the tuned plan.
    make = partial(_run_passes, last, action, output, operations, runner, options, persists)
    if not options.cache:
        return make("")
    if runs:
        from map_reduce.client.pipeline.planning.limited_steps import warn_about_limited_steps

        per_item = options.caching is not None and options.caching.per_item
        warn_about_limited_steps(last, is_limited=has_limit and is_earlier_job, per_item=per_item)
    if reason := _explain_stable_options(options):
        return make(reason)
    from map_reduce.client.pipeline.planning.costly_steps import find_costly_steps

    costly = find_costly_steps(last)
    if costly:
        reason = f"the cache, since {costly[0].name} at {costly[0].place} can be expensive"
    elif persists:
        reason = "the cache, since the steps after persist() can be expensive"
    return make(reason)._replace(is_cheap=not costly)


def _run_passes(
    last: steps.Step,
    action: steps.Step,
    output: plan.StageOutput,
    operations: tuple[plan.ItemOperation, ...],
    runner: PipelineRunner,
    options: Options,
    persists: bool,
    stable_for: str,
) -> PlanWithSources:
    """Run pruning and all later passes. ``stable_for`` is the reason for a stable plan, or ""."""
    is_cached = bool(options.cache)
    is_stable = bool(stable_for)
    if is_cached and not is_stable:
        # The tuned plan must equal the plan of an uncached run, so hide the option from the passes.
        options = replace(options, cache=False)
    skips = options.skip is not None
    reads_table = any(
        source.is_table for source in steps.list_sources(steps.topological_order(last))
    )
    # Whether a row can still be skipped after a stage has stored it.
    can_skip_late = skips
    if skips and reads_table and not is_stable:
        from map_reduce.client.pipeline.planning.safe_steps import are_stored_rows_safe

        can_skip_late = not are_stored_rows_safe(last, None if operations else output)
    has_default = any(
        plan.has_default(step.item_operation) for step in steps.topological_order(last)
    )
    # The reason why stored rows keep all their columns, or "" if they can be pruned.
    whole_for = stable_for or (_BAD_RECORDS if can_skip_late or has_default else "")
    shows_items = not isinstance(output, plan.CountItems)
    pruned = last
    if reads_table:
        from map_reduce.client.pipeline.planning.pruning import prune_columns

        pruned = prune_columns(
            last, action, shows_items=shows_items, whole_for=whole_for, skips=skips
        )
    placed = _with_seed_paths(pruned, options, shows_items)
    planned = plan_pipeline(
        placed,
        action,
        output,
        *operations,
        is_stable=is_stable,
        skips=skips,
        keeps_sides=can_skip_late,
        is_cached=is_cached,
    )
    stages = planned.plan
    if (whole_for or skips) and reads_table:
        from map_reduce.client.pipeline.planning.feed_pruning import prune_feeds

        stages = prune_feeds(planned, pruned, stores_whole=bool(whole_for))
    if any(stage.rebatches for stage in stages.stages):
        from map_reduce.client.cache.call_keys import list_old_files

        if old_files := list_old_files(runner.session, stages, options):
            from map_reduce.migrations.batches import keep_positional_batches

            stages = keep_positional_batches(stages, old_files)
    if is_cached:
        stages = with_stored_groups(stages)
    if len(stages.stages) > 1 and not whole_for:
        from map_reduce.client.pipeline.planning import reduce_fusion

        stages = reduce_fusion.fuse_into_reduce_tasks(stages, only_joins=skips)
    if persists and options.seed is None:
        from map_reduce.client.pipeline.planning.item_order import choose_seed_path_basis

        planned = planned._replace(choose_basis=partial(choose_seed_path_basis, last, stages))
    return planned._replace(
        plan=stages,
        call_columns=_list_call_columns(last) if is_cached else (),
    )


def _list_call_columns(last: steps.Step) -> CallColumns:
    from map_reduce.client.pipeline.planning.known_columns import find_columns

    return tuple(
        (call.function, find_columns(step.inputs[0]))
        for step in steps.topological_order(last)
        if isinstance(call := step.item_operation, plan.CallItems) and call.columns is None
    )


def _explain_stable_options(options: Options) -> str:
    """Return why a cached run's options require the stable plan, or "" if they do not."""
    assert options.caching is not None
    if options.caching.version is not None:
        return "the versioned cache, whose entries stay valid after code changes"
    # The stage boundaries determine what a percentage of bad records refers to.
    return "" if options.skip is None else _BAD_RECORDS


def has_limit_or_persist(ordered: list[steps.Step]) -> bool:
    """Return whether the pipeline has a ``limit`` or ``persist``, which can need a separate job."""
    kinds = steps.LimitStep, steps.PersistStep
    return any(isinstance(step, kinds) for step in ordered)


def _with_seed_paths(last: steps.Step, options: Options, shows_order: bool) -> steps.Step:
    """Add seed paths if needed, so that random choices are the same on any cluster."""
    has_sample = any(map(steps.is_sample, steps.topological_order(last)))
    if options.seed is None and not has_sample:
        return last
    from map_reduce.client.pipeline.planning import seed_paths

    return seed_paths.add_seed_paths(last, options, shows_order=shows_order)
