"""Turns the steps of a pipeline into a plan. The planner is pure: it consults only ``SourceFacts``.

The items of each step are a *flow*: a set of feeds whose operations have not run yet. Most steps
only append an operation to these feeds, which is how adjacent steps are fused. The plan is split
into stages

- at a group, a sort or a join, which need all items;
- where several steps read the output of one step. The items are stored, so that no function is
  called twice, and each branch reads its own copy;
- before and after a step with ``concurrency``, ``rate`` or ``retry``. This way, its records are
  counted before the first call, and a failure in another step never repeats a call;
- before a ``write``, but only with the cache, ``on_bad_record`` or a default. The earlier steps
  then stay cached, and each record of the last stage is one item, which can be skipped on its own.

A sort stores its items first, so that sampling their keys does not call any function twice.

For a limit, each task stores only its first items, and the next stage drops the surplus. If the
limit directly follows a sort, only the best items of each task are sorted.

Joins are planned in ``join_planner.py``, and steps with ``dedupe`` in ``dedupe.py``.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from map_reduce.client.jobs.job_control import EarlierJob
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.flows import (
    Flow,
    StageBuilder,
    find_head,
    merge,
    name_stage,
)
from map_reduce.client.pipeline.planning.side_sizes import (
    find_count_only_steps,
    find_observable_orders,
)
from map_reduce.messages.stages import STAGES_MAX, StageInput
from map_reduce.plan import plan
from map_reduce.plan.plan import (
    Feed,
    ItemOperation,
    PipelinePlan,
    PlannedStage,
    StageOutput,
)

if TYPE_CHECKING:
    from map_reduce.client.results.save_options import SaveOptions

FUSED_MAX = 100
"""Maximum number of fused operations. They call one another, so each adds to the stack depth."""

BEST_ITEMS_MAX = 100_000
"""Largest ``n`` for which a task or the script keeps the first ``n`` items in memory."""

STREAMING = (steps.ReadStep, steps.ItemStep, steps.ConcatStep, steps.RebalanceStep)
"""Step types whose first output items do not depend on the rest of their input."""

CallColumns = tuple[tuple[object, tuple[object, ...]], ...]
"""One ``(function, input column names)`` pair for each step that makes calls."""


class SaveTarget(NamedTuple):
    """The ``save`` settings that determine whether task boundaries are visible in the files."""

    format: str
    options: SaveOptions
    is_url: bool
    has_private_workers: bool


class PlanWithSources(NamedTuple):
    """A plan, with the sources that its feeds refer to by index.

    Attributes:
        earlier_jobs: the jobs that were run to produce some of the sources.
        is_for_script: whether only the script reads the result, so that its parts cannot
            determine the tasks or cache keys of another job.
        is_awaited: as in ``PipelineStages``.
        planning_s: the time that planning took, including the earlier jobs.
        choose_basis: for a ``persist``, returns what identifies the stored items on any cluster,
            given the stages of the finished job.
        rebalances: the stage number and the number of earlier steps on groups, for each
            ``rebalance`` among such steps.
        probe_ratios: the items of ``StageBuilder.probe_ratios``.

    The other flags are as in ``StagePlan`` and ``ConfiguredPlan``.
    """

    plan: PipelinePlan
    sources: tuple[steps.SourceFacts, ...]
    streams: bool = False
    has_loop: bool = False
    had_gpus: bool = False
    earlier_jobs: tuple[EarlierJob, ...] = ()
    is_for_table: bool = False
    is_for_script: bool = False
    save: SaveTarget | None = None
    is_awaited: bool = True
    call_columns: CallColumns = ()
    planning_s: float = 0.0
    choose_basis: steps.ChooseBasis | None = None
    # Whether the cache is on, and all steps are known to be cheap (``costly_steps.py``).
    is_cheap: bool = False
    rebalances: tuple[tuple[int, int], ...] = ()
    probe_ratios: tuple[tuple[int, float], ...] = ()


def plan_pipeline(
    last: steps.Step,
    action: steps.Step,
    output: StageOutput,
    *operations: ItemOperation,
    is_stable: bool = False,
    skips: bool = False,
    keeps_sides: bool = False,
    is_cached: bool = False,
) -> PlanWithSources:
    """Plan the steps up to and including ``last``.

    Args:
        action: a step that names the action, which consists of ``operations`` and ``output``.
        is_stable: whether to build the stable plan (``compiler.py``).
        skips: whether bad records are skipped.
        keeps_sides: whether filters must not affect which side of a join is broadcast.
        is_cached: whether the run uses the cache.

    Raises:
        ConfigError: the plan would have too many stages.
    """
    fuses = action.name != steps.ESTIMATE
    new_planner = partial(
        _Planner, last, output, is_stable, skips, keeps_sides, is_cached, fuses=fuses
    )
    if isinstance(output, plan.StoreItems) and output.limit is not None:
        # Deduplicating with shuffles would make all calls, even for a preview. Where possible,
        # ``client/pipeline/preview.py`` finds the duplicates instead.
        planned = new_planner(dedupes=False).finish(action, output, operations)
        stages = planned.plan.stages
        head = stages[: find_head(stages)]
        if not any(stage.call and stage.call.policy.dedupe for stage in head):
            return planned
    return new_planner(dedupes=True).finish(action, output, operations)


class _Planner(StageBuilder):
    """Plans all steps in its constructor. :meth:`finish` then adds the action."""

    def __init__(
        self,
        last: steps.Step,
        output: StageOutput,
        is_stable: bool,
        skips: bool,
        keeps_sides: bool,
        is_cached: bool,
        *,
        dedupes: bool,
        fuses: bool,
    ) -> None:
        super().__init__(is_stable)
        self._dedupes = dedupes
        self._skips = skips
        self._isolates_write = skips or is_cached
        self._sources: dict[steps.SourceFacts, int] = {}
        self._steps_so_far = 0
        self._rebalances: list[tuple[int, int]] = []
        ordered = steps.topological_order(last)
        has_limit = isinstance(output, plan.StoreItems) and output.limit is not None
        self._is_preview = has_limit and all(isinstance(step, STREAMING) for step in ordered)
        self._fusable = {*ordered} if fuses else set()
        if has_limit:
            # A preview's rounds repeat fused steps, but never a call stage (``preview.py``).
            self._fusable &= steps.find_upstream(
                ordered, lambda one: not isinstance(one, STREAMING)
            )
        consumers = Counter(earlier for step in ordered for earlier in step.inputs)
        self._limits = _find_limits(ordered, consumers)
        shows_order = not isinstance(output, plan.CountItems)
        self._observable_orders = (
            {*ordered} if keeps_sides else find_observable_orders(ordered, shows_order)
        )
        self._find_counted = partial(find_count_only_steps, ordered, counts_result=not shows_order)
        flows: dict[steps.Step, Flow] = {}
        for step in ordered:
            flow = self._plan_step(step, [flows[earlier] for earlier in step.inputs])
            is_shared = consumers[step] > 1
            if is_shared or any(len(feed.operations) >= FUSED_MAX for feed in flow.feeds):
                # Later steps must not run in the reduce tasks of a group, because all branches
                # would then get their output.
                flow = self.store(flow)._replace(is_fresh_group=False)
            elif _has_calls(flow) and not (step is last and isinstance(output, plan.StoreItems)):
                # Store the call results, so that a failure in a later step does not repeat any
                # calls.
                flow = self.store(flow)
            flows[step] = flow
        self._flow = flows[last]

    def finish(
        self, action: steps.Step, output: StageOutput, operations: tuple[ItemOperation, ...]
    ) -> PlanWithSources:
        flow = self._flow
        if flow.is_fresh_group and isinstance(output, plan.CountItems):
            # Only the number of items is needed, so the reduce tasks need not store their contents.
            flow = self._add_to_group(flow, action, plan.MapItems(plan.drop_contents))
        has_default = any(plan.has_default(one) for feed in flow.feeds for one in feed.operations)
        if isinstance(output, plan.StoreReceipts) and (self._isolates_write or has_default):
            flow = self._store_write_input(flow, action)
        is_result = isinstance(output, plan.StoreItems) and self._is_last_output(flow)
        if not is_result:
            for operation in operations:
                flow = self.add(flow, action, operation)
            self.finish_stage(flow, action, output)
        return PlanWithSources(
            PipelinePlan(tuple(self.stages)),
            tuple(self._sources),
            rebalances=tuple(self._rebalances),
            probe_ratios=tuple(self.probe_ratios.items()),
        )

    def _store_write_input(self, flow: Flow, action: steps.Step) -> Flow:
        """Return a flow without operations, so that a ``write`` is alone in its stage."""
        if all(feed.input.stage for feed in flow.feeds):
            return self.store(flow)
        # Even a bare input is stored. An unreadable file would restart a task and repeat its
        # writes, and the cache could not avoid reading a Source.
        flow = flow._replace(names=flow.names or (f"input of {action.name}",))
        return self.add_stage(flow, plan.StoreItems(with_origins=flow.has_origins))

    def _is_last_output(self, flow: Flow) -> bool:
        """Return whether the last stage is a shuffle whose output is exactly this flow."""
        if not self.stages or flow.feeds != (Feed(StageInput(len(self.stages))),):
            return False
        return isinstance(self.stages[-1].output, plan.Shuffle)

    def _plan_step(self, step: steps.Step, inputs: list[Flow]) -> Flow:
        """Return the flow of a step's items, adding any stages that must finish first."""
        if isinstance(step, steps.ReadStep):
            self._steps_so_far += step.replaces
            numbers = (self._sources.setdefault(data, len(self._sources)) for data in step.sources)
            feeds = tuple(Feed(StageInput(source=number)) for number in numbers)
            return Flow(feeds, samples=step.samples)
        # Messages name steps by number, so only the steps that the user wrote are counted.
        if step.name != steps.HELPER:
            self._steps_so_far += not step.is_part
            self.numbers[step] = self._steps_so_far
        flow = inputs[0]
        match step:
            case steps.ItemStep():
                return self._plan_item_step(step, flow)
            case steps.ConcatStep():
                return merge(*inputs)
            case steps.RebalanceStep():
                return self._plan_rebalance(step, flow)
            case steps.LimitStep():
                # No task knows how many items the others have, so each stores up to the limit.
                flow = self.finish_stage(flow, step, plan.StoreItems(limit=step.count))
                if step.replaces_job:
                    flow = flow._replace(samples=0)
                return self.add(flow, step, plan.KeepFirst(step.count))
            case steps.GroupStep():
                flow = self.add(flow, step, plan.KeyItems(step.key, "group"))
                return self.finish_stage(flow, step, plan.CollectGroups())._replace(
                    is_fresh_group=True
                )
            case steps.CountStep():
                if step.key is not None:
                    flow = self.add(flow, step, plan.KeyItems(step.key, "count"))
                return self.finish_stage(flow, step, plan.CountGroups())
            case steps.ReduceStep():
                return self.finish_stage(flow, step, self._plan_reduction(step))
            case steps.DistinctStep():
                # The form of the keys determines the order of the items, and so the batches of
                # later paid calls.
                keying = plan.KeyItems(step.key, "distinct" if self.is_stable else "unique")
                flow = self.add(flow, step, keying)
                return self.finish_stage(flow, step, plan.FirstOfGroups())
            case steps.SortStep() if step in self._limits:
                return self._plan_top_k_sort(step, flow, self._limits[step])
            case steps.SortStep():
                return self._plan_sort(step, flow, step.key)
        assert isinstance(step, steps.JoinStep)
        # Imported lazily, because most pipelines have no join.
        from map_reduce.client.pipeline.planning.join_planner import JoinPlanner

        return JoinPlanner(
            self, step, step in self._observable_orders, step in self._find_counted()
        ).add_stages(*inputs)

    def _plan_reduction(self, step: steps.ReduceStep) -> plan.ReduceGroups:
        if not self._skips:
            return plan.ReduceGroups(step.reduce, step.combine)
        from map_reduce.client.pipeline.planning.skipped_values import keep_values_separate

        return keep_values_separate(step)

    def _plan_rebalance(self, step: steps.Step, flow: Flow) -> Flow:
        """Plan a ``rebalance`` step, which stores the items."""
        if self._is_preview:
            # A preview must not store the items, because that would read the whole input.
            return flow
        if flow.is_fresh_group:
            # Keep the steps on groups in their stage: the items there need not be picklable, and
            # cache keys include all of the stage's steps. The reduce tasks can still defer the
            # later steps (``deferred_groups.py``).
            index = flow.feeds[0].input.stage - 1
            output = self.stages[index].output
            assert isinstance(output, plan.CollectGroups)
            self._rebalances.append((index + 1, len(output.operations)))
        return self.store(flow._replace(names=(*flow.names, step.name)))

    def _plan_item_step(self, step: steps.ItemStep, flow: Flow) -> Flow:
        operation = step.operation
        if isinstance(operation, plan.CallItems) and operation.policy.dedupe and self._dedupes:
            from map_reduce.client.pipeline.planning.dedupe import plan_deduplicated_calls

            return plan_deduplicated_calls(self, self._plan_sort, step, operation, flow)
        if isinstance(operation, plan.CallItems):
            if step in self._fusable and _can_fuse(operation):
                if operation.batch_size:
                    # A call stage needs a label for its batches, and keys can contain later labels.
                    self.label(operation, step)
                return self.add(flow, step, plan.fuse_call(operation))
            return self.add(self._materialize_call_input(flow, step, operation), step, operation)
        if isinstance(operation, plan.PlaceByPosition | plan.NumberBatches):
            # These operations need each item's position, which is known once all are stored.
            flow = self.add_stage(flow._replace(names=(*flow.names, step.name)), plan.StoreItems())
        if isinstance(operation, plan.SampleItems):
            operation = replace(operation, depth=flow.samples)
            flow = flow._replace(samples=flow.samples + 1)
        if flow.is_fresh_group and not isinstance(operation, plan.MapBatches):
            return self._add_to_group(flow, step, operation)
        return self.add(flow, step, operation)

    def _materialize_call_input(self, flow: Flow, step: steps.Step, call: plan.CallItems) -> Flow:
        """Return a flow that reads a single stage's output, with one item per call."""
        if call.batch_size and not call.policy.dedupe:
            batches = self.add(flow, step, plan.MapBatches(plan.keep_batch, call.batch_size))
            names = (*flow.names, f"batches for {step.name}")
            stored = self.store(batches._replace(names=names))
            if not self.is_stable or call.batch_size == 1:
                return stored
            # Split the batches again by content. Otherwise one new item would shift all later
            # batches, and invalidate their cached results.
            helper = steps.Step(steps.HELPER, step.place, ())
            recut = self.add(stored, helper, plan.RecutBatches(call.batch_size))
            return self.add_stage(recut._replace(names=names[-1:]), plan.StoreItems())
        stage = flow.feeds[0].input.stage
        if stage and flow.feeds == (Feed(StageInput(stage)),):
            return flow
        flow = flow._replace(names=flow.names or (f"input of {step.name}",))
        return self.add_stage(flow, plan.StoreItems(with_origins=flow.has_origins))

    def _add_to_group(self, flow: Flow, step: steps.Step, operation: ItemOperation) -> Flow:
        """Fuse an operation into the reduce tasks that build the groups."""
        index = flow.feeds[0].input.stage - 1
        stage = self.stages[index]
        assert isinstance(stage.output, plan.CollectGroups)
        operations = (*stage.output.operations, self.label(operation, step))
        output = replace(stage.output, operations=operations)
        # The stage of a map_groups step already has its name.
        name = stage.name if step.is_part else name_stage(stage.name, step.name)
        self.stages[index] = replace(stage, name=name, output=output)
        return flow._replace(is_fresh_group=len(operations) < FUSED_MAX)

    def _plan_top_k_sort(self, step: steps.SortStep, flow: Flow, count: int) -> Flow:
        """Plan a sort that precedes a limit. Each task outputs only its ``count`` best items."""
        flow = self.add(flow, step, plan.KeyItems(step.key, "top"))
        flow = self.finish_stage(
            flow, step, plan.StoreBest(count, step.reverse, step.ranked), f"best of {step.name}"
        )
        return self.add(self._plan_sort(step, flow, 0, count), step, plan.MapItems(plan.drop_key))

    def _plan_sort(
        self, step: steps.SortStep, flow: Flow, key: plan.ItemKey, count: int | None = None
    ) -> Flow:
        """Plan a sort as two stages: store and sample the keys, then shuffle by key range."""
        flow = self.add(flow, step, plan.KeyItems(key, "sort"))
        output = plan.StoreSortKeys(step.ranked, count) if step.ranked else plan.StorePairs()
        flow = self.finish_stage(flow, step, output, f"keys of {step.name}")
        self.pack_last_stage(packs=True)
        sample = len(self.stages)
        flow = self.add(flow, step, plan.NumberTies(step.reverse))
        return self.finish_stage(flow, step, plan.SortGroups(sample, step.reverse))


def with_stored_groups(planned: PipelinePlan) -> PipelinePlan:
    """If a plan ends with steps on groups, append a stage that only forwards their items.

    The cache stores neither a last stage nor the work of individual reduce tasks, so these steps
    would otherwise run every time.
    """
    stages = planned.stages
    output = stages[-1].output
    if not (isinstance(output, plan.CollectGroups) and output.operations):
        return planned
    last = PlannedStage("results", (Feed(StageInput(len(stages))),), plan.StoreItems())
    return PipelinePlan((*stages, last)) if len(stages) < STAGES_MAX else planned


def _find_limits(
    ordered: list[steps.Step], consumers: Counter[steps.Step]
) -> dict[steps.Step, int]:
    """Return the steps whose output is needed only up to a small limit, mapped to that limit."""
    limits: dict[steps.Step, int] = {}
    for step in reversed(ordered):
        if isinstance(step, steps.LimitStep):
            count = step.count
        elif step in limits and step.name == steps.HELPER and _is_map(step):
            count = limits[step]
        else:
            continue
        if 0 < count <= BEST_ITEMS_MAX and consumers[step.inputs[0]] == 1:
            limits[step.inputs[0]] = count
    return limits


def _is_map(step: steps.Step) -> bool:
    return isinstance(step, steps.ItemStep) and isinstance(step.operation, plan.MapItems)


def _can_fuse(call: plan.CallItems) -> bool:
    """Return whether a step is a ``with_column`` or has ``per_item``, without limits or a seed."""
    is_by_item = call.columns is not None or call.policy.per_item
    return is_by_item and type(call) is plan.CallItems and not call.policy.has_limits


def _has_calls(flow: Flow) -> bool:
    return any(isinstance(op, plan.CallItems | plan.TakeAnswers) for op in flow.feeds[0].operations)
