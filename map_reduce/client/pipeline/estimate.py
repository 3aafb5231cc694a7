"""Implements ``estimate``: counts the calls that a run of a pipeline would make.

For each stage that makes calls, a job runs the real plan up to that stage. The stage itself is a
*dry run*: it looks up each result in the cache as usual, and counts the records that have none.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple, cast

from msgspec.structs import replace

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.planner import PlanWithSources
from map_reduce.client.pipeline.runner import PipelineRunner, name_plan
from map_reduce.client.pipeline.sources import PipelineSource
from map_reduce.execution.calls.function import ITEMS, MISSING_ITEMS
from map_reduce.job import Options
from map_reduce.messages import StageInput
from map_reduce.plan import plan
from map_reduce.util.plurals import format_count

_UNITS = (("day", 86400), ("hour", 3600), ("minute", 60), ("second", 1))


class StepEstimate(NamedTuple):
    """The estimated calls of one step.

    The numbers are None if the step's input depends on calls that have not been made yet.

    Attributes:
        name: the name of the step's function.
        items: the number of items that the step receives.
        different: the number of distinct items, if the step has ``dedupe``.
        cached: the number of items, or of distinct items, whose results are in the cache.
        calls: the number of calls in the next run, excluding retries. A batch is one call.
        duration_s: how long these calls take at the step's rate limit, or None if it has none.
        depends_on: the earlier steps whose results are needed to determine the numbers.
        is_limited: whether a ``limit`` follows, in which case the run might need fewer calls.
    """

    name: str
    items: int | None = None
    different: int | None = None
    cached: int | None = None
    calls: int | None = None
    duration_s: float | None = None
    depends_on: tuple[str, ...] = ()
    is_limited: bool = False

    def __str__(self) -> str:
        if self.items is None or self.cached is None or self.calls is None:
            earlier = " and ".join(self.depends_on)
            return f"{self.name}: the number of calls is not known until {earlier} has run"
        different = "" if self.different is None else f", {self.different:,} different"
        cached = f"{self.cached:,} {'is' if self.cached == 1 else 'are'} in the cache"
        time = f"; about {_round_time(self.duration_s)} at this rate" if self.duration_s else ""
        bound = "at most " if self.is_limited and self.calls else ""
        calls = bound + format_count(self.calls, "call")
        items = format_count(self.items, "item")
        return f"{self.name}: {items}{different}; {cached}, so {calls}{time}"


class Estimate(tuple[StepEstimate, ...]):
    """A :class:`StepEstimate` for each step that makes calls, in order. Prints as one line per
    step.

    Attributes:
        warnings: messages about changed files, and about cached call results that the steps could
            adopt. They are printed too.
    """

    warnings: Sequence[str] = ()

    def __repr__(self) -> str:
        return "\n".join((*map(str, self), *self.warnings)) or (
            "no step has calls to estimate; pass concurrency, rate, dedupe or similar to a step"
        )


def estimate_calls(runner: PipelineRunner, planned: PlanWithSources, options: Options) -> Estimate:
    """Estimate the calls of each stage, by running the preceding steps if they need no new calls.

    Raises the same exceptions as a real run.
    """
    warnings = _list_cache_adoption_warnings(runner, planned, options)
    stages = dict(enumerate(planned.plan.stages, 1))
    needs: dict[int, set[int]] = {}
    limited: set[int] = set()
    for number, stage in stages.items():
        needs[number] = {number}.union(*(needs[earlier] for earlier in _list_inputs(stage)))
        if isinstance(stage.output, plan.StoreItems) and stage.output.limit is not None:
            limited |= needs[number]
    found: dict[int, StepEstimate] = {}
    for number, stage in stages.items():
        if (call := stage.call) is None:
            continue
        name = call.label.text.rpartition(") at ")[0].partition("(")[2]
        if missing := [
            earlier.name for n, earlier in found.items() if n in needs[number] and earlier.calls
        ]:
            found[number] = StepEstimate(name, depends_on=tuple(missing))
            continue
        output = plan.CountCalls(call.has_batches)
        dry = _plan_dry_run(runner, planned, needs[number], output)
        handle = runner.start(dry, options, f"estimate for {stage.name}")
        try:
            calls = handle.count()
            progress = handle.progress.stages
            counters = handle.counters
            change = handle._wait_and_get_tally().file_change
        finally:
            handle.release()
        if change:
            warnings.append(f"{name}: {change}")
        items = counters.get(ITEMS, 0)
        different = None
        cached = items - counters.get(MISSING_ITEMS, 0)
        if isinstance(call, plan.CallOnce):
            different = items
            items = progress[call.stage - 1].items
        duration_s = calls / call.policy.rate_per_s if call.policy.rate_per_s else None
        found[number] = StepEstimate(
            name, items, different, cached, calls, duration_s, is_limited=number in limited
        )
    estimate = Estimate(found.values())
    estimate.warnings = warnings
    return estimate


def _list_cache_adoption_warnings(
    runner: PipelineRunner, planned: PlanWithSources, options: Options
) -> list[str]:
    """Return the warnings about adoptable call results that the real run would issue.

    The dry runs cannot produce them, because they have other job names and only some of the steps.
    """
    if options.caching is None:
        return []
    from map_reduce.client.cache.call_keys import describe_steps
    from map_reduce.client.cache.lookup import CacheLookup

    runner.session.check_usable()
    name = name_plan(planned.plan, cast("PipelineSource", planned.sources[0]).name)
    lookup = CacheLookup(runner.session, name, options)
    describe_steps(planned.plan, lookup)
    return lookup.names.suggest_reusable_results()


def has_upstream_calls(last: steps.Step) -> bool:
    """Return whether a ``limit`` or ``persist`` would make calls if it ran as a separate job."""
    after_calls: set[steps.Step] = set()
    for step in steps.topological_order(last):
        is_call = isinstance(step.item_operation, plan.CallItems)
        has_run = isinstance(step, steps.PersistStep) and step.persisted.handle is not None
        if (is_call or not after_calls.isdisjoint(step.inputs)) and not has_run:
            after_calls.add(step)
    return any(isinstance(step, steps.LimitStep | steps.PersistStep) for step in after_calls)


def _list_inputs(stage: plan.PlannedStage) -> Iterator[int]:
    for read in (feed.input for feed in stage.feeds):
        yield from filter(None, (read.stage, read.unless_broadcast, *read.broadcasts))


def _plan_dry_run(
    runner: PipelineRunner, planned: PlanWithSources, needed: set[int], output: plan.CountCalls
) -> PlanWithSources:
    """Return a dry-run plan for the ``needed`` stages.

    The other stages are replaced by empty ones, so that the stage numbers stay the same.
    """
    nothing = plan.Feed(StageInput(source=len(planned.sources)))
    stages = [
        _without_calls(stage)
        if number in needed
        else plan.PlannedStage("not needed", (nothing,), plan.StoreItems())
        for number, stage in enumerate(planned.plan.stages[: max(needed)], 1)
    ]
    stages[-1] = replace(stages[-1], output=output)
    return PlanWithSources(
        plan.PipelinePlan(tuple(stages)), (*planned.sources, runner.open_source([]))
    )


def _without_calls(stage: plan.PlannedStage) -> plan.PlannedStage:
    if (call := stage.call) is None:
        return stage
    policy = replace(call.policy, concurrency=0, rate_per_s=0.0, calls_max=None, is_dry=True)
    feed = replace(stage.feeds[0], operations=(replace(call, policy=policy),))
    return replace(stage, feeds=(feed,))


def _round_time(time_s: float) -> str:
    unit, unit_s = next((pair for pair in _UNITS if time_s >= 2 * pair[1]), _UNITS[-1])
    return format_count(math.ceil(round(time_s / unit_s, 3)) or 1, unit)
