"""Turns the steps of a pipeline into a plan. The planner is pure: it asks only ``SourceFacts``.

The items of each step are a *flow*: some feeds whose operations have not run yet. Most steps only
add an operation to these feeds, which is how neighbouring steps are fused. A stage is cut

- at a group, a sort or a join, which need all items;
- where several steps take the items of one. They are stored, so that no function is called twice,
  and each branch reads its own copy;
- before and after a step with a concurrency, a rate or retries. So its records are counted before
  the first call, and no failure of another step repeats a call.

A sort stores its items first, so that a sample of their keys costs no second call.

For a limit, each task stores only its first items, and the next stage drops the surplus. If a sort
comes directly before it, only the best items of each task are sorted.

A join first stores the side that seems smaller. Only then is its size known, so the plan has all
ways to go on, and each feed says in which case it is needed::

    one side stored ─┬─ it fits in memory ─▶ other side, joined as it is read ──────┬─▶ next step
                     └─ other side stored ─┬─ that fits ─▶ first side, joined ──────┤
                                           └─ both shuffled ────────────────────────┘

The middle way is for inner joins. With a cache it is left out, since it would change the keys.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import count
from typing import NamedTuple, TypeVar

from msgspec.structs import asdict, replace

from map_reduce.client.pipeline import side_sizes, steps
from map_reduce.errors import ConfigError, shortened
from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.plan import (
    Feed,
    ItemOperation,
    PipelinePlan,
    PlannedStage,
    StageOutput,
)
from map_reduce.execution.step_failures import StepLabel
from map_reduce.messages.stages import STAGES_MAX, StageInput
from map_reduce.util.redaction import redact_links

FUSED_MAX = 100
"""Fused operations call one another, so a stage is cut after this many."""

NAME_CHARACTERS_MAX = 80

PACKED_SIDE_BYTES_MIN = 64 << 20
"""A side of a join from less input is likely to be broadcast, so its rows are not packed."""

NARROWED_BYTES_MIN = 1 << 20
"""A side of a join from less input is broadcast as it is."""

BEST_ITEMS_MAX = 100_000
"""Up to this many first items are held in memory, by a task of a sort or by the script."""

STREAMING = (steps.ReadStep, steps.ItemStep, steps.ConcatStep, steps.RebalanceStep)
"""The steps whose first items do not depend on the rest of their input."""

_Labelled = TypeVar("_Labelled", bound=ItemOperation | StageOutput)


class Planned(NamedTuple):
    """A plan, and the data that its feeds refer to by number."""

    plan: PipelinePlan
    sources: tuple[steps.SourceFacts, ...]


class _Flow(NamedTuple):
    """The items of a step.

    Attributes:
        names: the steps whose operations the feeds have.
        samples: the most samples on a way from a source to here.
        is_fresh_group: whether the items are groups that no other step takes.
    """

    feeds: tuple[Feed, ...]
    names: tuple[str, ...] = ()
    samples: int = 0
    is_fresh_group: bool = False

    @property
    def follows_batch(self) -> bool:
        return any(map(_has_batches, self.feeds))

    @property
    def calls_functions(self) -> bool:
        operations = (operation for feed in self.feeds for operation in feed.operations)
        return any(hasattr(operation, "function") for operation in operations)


def plan_pipeline(
    last: steps.Step,
    action: steps.Step,
    output: StageOutput,
    *operations: ItemOperation,
    is_cached: bool = False,
) -> Planned:
    """Plan the steps up to ``last``.

    Args:
        action: names what is done with their items, which is ``operations`` and then ``output``.
        is_cached: whether the run has a cache.

    Raises:
        ConfigError: the plan would have too many stages.
    """
    return _Planner(last, output, is_cached).finish(action, output, operations)


class _Planner:
    def __init__(self, last: steps.Step, output: StageOutput, is_cached: bool) -> None:
        self._is_cached = is_cached
        self._stages: list[PlannedStage] = []
        self._stored_sides: dict[int, _Flow] = {}
        self._sources: dict[steps.SourceFacts, int] = {}
        self._labels = count(1)
        self._helper_labels = count(1 << 20)  # apart, as the cache can know calls by their labels
        self._numbers: dict[steps.Step, int] = {}
        self._steps_so_far = 0
        ordered = steps.in_running_order(last)
        has_limit = isinstance(output, plan.StoreItems) and output.limit is not None
        self._is_preview = has_limit and all(isinstance(step, STREAMING) for step in ordered)
        takers = Counter(earlier for step in ordered for earlier in step.inputs)
        self._limits = _find_limits(ordered, takers)
        flows: dict[steps.Step, _Flow] = {}
        for step in ordered:
            flow = self._plan_step(step, [flows[earlier] for earlier in step.inputs])
            if takers[step] > 1 or any(len(feed.operations) >= FUSED_MAX for feed in flow.feeds):
                flow = self._store(flow)._replace(is_fresh_group=False)
            elif _has_calls(flow) and not (step is last and isinstance(output, plan.StoreItems)):
                flow = self._store(flow)
            flows[step] = flow
        self._flow = flows[last]

    def finish(
        self, action: steps.Step, output: StageOutput, operations: tuple[ItemOperation, ...]
    ) -> Planned:
        flow = self._flow
        if flow.is_fresh_group and isinstance(output, plan.CountItems):
            flow = self._add_to_group(flow, action, plan.MapItems(plan.drop_contents))
        is_result = isinstance(output, plan.StoreItems) and self._is_last_output(flow)
        if not is_result:
            for operation in operations:
                flow = self._add(flow, action, operation)
            self._cut(flow, action, output)
        return Planned(PipelinePlan(tuple(self._stages)), tuple(self._sources))

    def _is_last_output(self, flow: _Flow) -> bool:
        """Whether the items are just what the last stage stores."""
        if not self._stages or flow.feeds != (Feed(StageInput(len(self._stages))),):
            return False
        return isinstance(self._stages[-1].output, plan.Shuffle)

    def _plan_step(self, step: steps.Step, inputs: list[_Flow]) -> _Flow:
        if isinstance(step, steps.ReadStep):
            self._steps_so_far += step.replaces
            numbers = (self._sources.setdefault(data, len(self._sources)) for data in step.sources)
            return _Flow(tuple(Feed(StageInput(source=number)) for number in numbers))
        if step.name != steps.HELPER:
            self._steps_so_far += not step.is_part
            self._numbers[step] = self._steps_so_far
        flow = inputs[0]
        match step:
            case steps.ItemStep():
                return self._plan_item_step(step, flow)
            case steps.ConcatStep():
                return _merge(*inputs)
            case steps.RebalanceStep() if self._is_preview:  # storing would read all the input
                return flow
            case steps.RebalanceStep():
                return self._store(flow._replace(names=(*flow.names, step.name)))
            case steps.LimitStep():
                flow = self._cut(flow, step, plan.StoreItems(limit=step.count))
                return self._add(flow, step, plan.KeepFirst(step.count))
            case steps.GroupStep():
                flow = self._add(flow, step, plan.KeyItems(step.key, "group"))
                return self._cut(flow, step, plan.CollectGroups())._replace(is_fresh_group=True)
            case steps.CountStep():
                if step.key is not None:
                    flow = self._add(flow, step, plan.KeyItems(step.key, "count"))
                return self._cut(flow, step, plan.CountGroups())
            case steps.ReduceStep():
                return self._cut(flow, step, plan.ReduceGroups(step.reduce, step.combine))
            case steps.DistinctStep():
                keying = plan.KeyItems(step.key, "distinct" if self._is_cached else "unique")
                flow = self._add(flow, step, keying)
                return self._cut(flow, step, plan.FirstOfGroups())
            case steps.SortStep() if step in self._limits:
                return self._plan_sort_of_best(step, flow, self._limits[step])
            case steps.SortStep():
                return self._plan_sort(step, flow, step.key)
        assert isinstance(step, steps.JoinStep)
        return self._plan_join(step, *inputs)

    def _plan_item_step(self, step: steps.ItemStep, flow: _Flow) -> _Flow:
        operation = step.operation
        if isinstance(operation, plan.CallItems):
            return self._add(self._store_for_calls(flow, step, operation), step, operation)
        if isinstance(operation, plan.PlaceByPosition | plan.NumberBatches):
            flow = self._add_stage(flow._replace(names=(*flow.names, step.name)), plan.StoreItems())
        if isinstance(operation, plan.SampleItems):
            operation = replace(operation, depth=flow.samples)
            flow = flow._replace(samples=flow.samples + 1)
        if flow.is_fresh_group and not isinstance(operation, plan.MapBatches):
            return self._add_to_group(flow, step, operation)
        return self._add(flow, step, operation)

    def _store_for_calls(self, flow: _Flow, step: steps.Step, call: plan.CallItems) -> _Flow:
        """Return the output of one stage, with an item for each call."""
        if call.batch_size:
            batches = self._add(flow, step, plan.MapBatches(plan.keep_batch, call.batch_size))
            return self._store(batches._replace(names=(*flow.names, f"batches for {step.name}")))
        stage = flow.feeds[0].input.stage
        if stage and flow.feeds == (Feed(StageInput(stage)),):
            return flow
        flow = flow._replace(names=flow.names or (f"input of {step.name}",))
        return self._add_stage(flow, plan.StoreItems(with_origins=not flow.follows_batch))

    def _add_to_group(self, flow: _Flow, step: steps.Step, operation: ItemOperation) -> _Flow:
        """Let the reduce tasks that make the groups also run the operation."""
        index = flow.feeds[0].input.stage - 1
        stage = self._stages[index]
        assert isinstance(stage.output, plan.CollectGroups)
        operations = (*stage.output.operations, self._label(operation, step))
        output = replace(stage.output, operations=operations)
        self._stages[index] = replace(stage, name=_name(stage.name, step.name), output=output)
        return flow._replace(is_fresh_group=len(operations) < FUSED_MAX)

    def _plan_sort_of_best(self, step: steps.SortStep, flow: _Flow, count: int) -> _Flow:
        flow = self._add(flow, step, plan.KeyItems(step.key, "top"))
        flow = self._cut(flow, step, plan.StoreBest(count, step.reverse), f"best of {step.name}")
        return self._add(self._plan_sort(step, flow, 0), step, plan.MapItems(plan.drop_key))

    def _plan_sort(self, step: steps.SortStep, flow: _Flow, key: plan.ItemKey) -> _Flow:
        flow = self._add(flow, step, plan.KeyItems(key, "sort"))
        flow = self._cut(flow, step, plan.StorePairs(), f"keys of {step.name}")
        self._pack_last_stage(True)
        sample = len(self._stages)
        flow = self._add(flow, step, plan.NumberTies(step.reverse))
        return self._cut(flow, step, plan.SortGroups(sample, step.reverse))

    def _plan_join(self, step: steps.JoinStep, *sides: _Flow) -> _Flow:
        measure = side_sizes.sum_input_bytes if self._is_cached else side_sizes.guess_bytes
        sizes = [*map(measure, step.inputs)] if self._needs_sizes(step) else [0.0, 0.0]
        small = _side_to_broadcast(step.how, sizes)
        if self._is_cached and small is not None:
            # Fused with the join, their entries would depend on the other side, and on which of
            # the two is smaller.
            sides = tuple(self._store(side) if side.calls_functions else side for side in sides)
        elif small is not None and _can_narrow(step, small, sizes):
            return self._plan_narrowed_join(step, sides, small, sizes)
        first = 1 if small is None else small
        other = 1 - first
        is_large = small is None or sizes[first] > PACKED_SIDE_BYTES_MIN
        stages = {first: self._store_side(step, first, sides[first], packs=is_large)}
        unless = 0 if small is None else stages[first]
        stages[other] = self._store_side(step, other, _unless_broadcast(sides[other], unless))
        has_second_chance = step.how == "inner" and not self._is_cached
        shuffled = self._shuffle_sides(step, stages, stages[other] if has_second_chance else unless)
        if small is None:
            return shuffled

        probe = plan.ProbeBroadcast(step.how, other == 0, step.keys[other], stages[first])
        if known := _find_known_columns(step):
            probe = plan.ProbeRows(**asdict(probe), known=known)
        probed = self._add(_if_broadcast(sides[other], stages[first]), step, probe)
        if has_second_chance:
            stored = self._probe_stored(step, first, stages, too_large=(stages[first],))
            probed = _merge(probed, stored)
        return _merge(probed, shuffled)

    def _needs_sizes(self, step: steps.JoinStep) -> bool:
        return step.how == "inner" or not (step.how == "outer" or self._is_cached)

    def _plan_narrowed_join(
        self, step: steps.JoinStep, sides: tuple[_Flow, ...], large: int, sizes: list[float]
    ) -> _Flow:
        """Store the side that the join keeps, and of the large side only what matches it."""
        kept = 1 - large
        is_large = sizes[kept] > PACKED_SIDE_BYTES_MIN
        stages = {kept: self._store_side(step, kept, sides[kept], packs=is_large)}
        keyed = self._add(sides[large], step, _key_for_join(step, large))
        match = plan.ProbeStored(
            "semi", large == 0, step.keys[large], stages[kept], keeps_keys=True
        )
        narrowed = self._add(_if_broadcast(keyed, stages[kept]), step, match)
        both = _merge(narrowed, _unless_broadcast(keyed, stages[kept]))
        stages[large] = self._store_keyed(
            step, large, both._replace(names=keyed.names), packs=False
        )
        shuffled = self._shuffle_sides(step, stages, stages[large])
        return _merge(self._probe_stored(step, kept, stages), shuffled)

    def _store_side(self, step: steps.JoinStep, side: int, flow: _Flow, packs: bool = True) -> int:
        """Return the number of the stage."""
        return self._store_keyed(
            step, side, self._add(flow, step, _key_for_join(step, side)), packs
        )

    def _store_keyed(self, step: steps.JoinStep, side: int, flow: _Flow, packs: bool) -> int:
        output = plan.StorePairs() if step.blank_sides[side] is None else plan.StoreRows()
        stored = self._cut(flow, step, output, f"{('left', 'right')[side]} side of {step.name}")
        self._stored_sides[len(self._stages)] = stored
        self._pack_last_stage(packs)
        return len(self._stages)

    def _pack_last_stage(self, packs: bool) -> None:
        """The entries of the cache have their items as they are."""
        self._stages[-1] = replace(self._stages[-1], packs=packs and not self._is_cached)

    def _shuffle_sides(self, step: steps.JoinStep, stages: dict[int, int], unless: int) -> _Flow:
        """Join the stored sides in a shuffle, unless that stage is broadcast."""
        numbers = stages[0], stages[1]
        left, right = (
            self._add(
                self._stored_sides[stage], step, plan.RouteForJoin(step.how, is_left, numbers)
            )
            for is_left, stage in zip((True, False), numbers, strict=True)
        )
        both = _unless_broadcast(_merge(right, left), unless)  # a key's right items come first
        if known := _find_known_columns(step):
            return self._cut(both, step, plan.JoinRows(step.how, numbers, known))
        return self._cut(both, step, plan.JoinGroups(step.how, numbers))

    def _probe_stored(
        self,
        step: steps.JoinStep,
        side: int,
        stages: dict[int, int],
        too_large: tuple[int, ...] = (),
    ) -> _Flow:
        """Join a stored side with the other one, if that is broadcast."""
        own, other = stages[side], stages[1 - side]
        read = StageInput(own, broadcasts=(other,), too_large=too_large)
        packs = self._stages[own - 1].packs
        probe = plan.ProbeStored(step.how, side == 0, step.keys[side], other, packs)
        return self._add(self._stored_sides[own]._replace(feeds=(Feed(read),)), step, probe)

    def _add(self, flow: _Flow, step: steps.Step, operation: ItemOperation) -> _Flow:
        """Fuse an operation with those of the flow."""
        operation = self._label(operation, step)
        feeds = tuple(_with_operation(feed, operation) for feed in flow.feeds)
        return _Flow(feeds, (*flow.names, step.name), flow.samples)

    def _store(self, flow: _Flow) -> _Flow:
        """Run the flow's operations, if it has any, in a stage that stores their items."""
        if not any(feed.operations for feed in flow.feeds):
            return flow
        return self._add_stage(flow, plan.StoreItems(with_origins=not flow.follows_batch))

    def _cut(self, flow: _Flow, step: steps.Step, output: StageOutput, name: str = "") -> _Flow:
        """End a stage with the output of this step. ``name`` replaces that of the step."""
        names = flow.names[:-1] if flow.names[-1:] == (step.name,) else flow.names
        output = self._label(output, step)
        output = replace(output, label=output.label._replace(follows_batch=flow.follows_batch))
        return self._add_stage(flow._replace(names=(*names, name or step.name)), output)

    def _add_stage(self, flow: _Flow, output: StageOutput) -> _Flow:
        if len(self._stages) == STAGES_MAX:
            raise ConfigError(
                f"the pipeline needs more than {STAGES_MAX} stages. Run a part of it, and go on "
                "from its results: server.read(part.start())"
            )
        self._stages.append(PlannedStage(_name(*flow.names), flow.feeds, output))
        return _Flow((Feed(StageInput(len(self._stages))),), samples=flow.samples)

    def _label(self, value: _Labelled, step: steps.Step) -> _Labelled:
        number = f"step {self._numbers[step]}, " if step in self._numbers else ""
        label = next(self._helper_labels if step.name == steps.HELPER else self._labels)
        return replace(value, label=StepLabel(label, f"{number}{step.name} at {step.place}"))


def with_stored_groups(planned: PipelinePlan) -> PipelinePlan:
    """Let a plan that ends with steps on groups end with a stage that only passes their items on.

    The cache keeps neither a last stage nor the work of single reduce tasks, so without this the
    steps would run every time.
    """
    stages = planned.stages
    output = stages[-1].output
    if not (isinstance(output, plan.CollectGroups) and output.operations):
        return planned
    last = PlannedStage("results", (Feed(StageInput(len(stages))),), plan.StoreItems())
    return PipelinePlan((*stages, last)) if len(stages) < STAGES_MAX else planned


def _find_limits(ordered: list[steps.Step], takers: Counter[steps.Step]) -> dict[steps.Step, int]:
    """Return the steps of which only a few first items are needed, each with that number."""
    limits: dict[steps.Step, int] = {}
    for step in reversed(ordered):
        if isinstance(step, steps.LimitStep):
            count = step.count
        elif step in limits and step.name == steps.HELPER and _is_map(step):
            count = limits[step]
        else:
            continue
        if 0 < count <= BEST_ITEMS_MAX and takers[step.inputs[0]] == 1:
            limits[step.inputs[0]] = count
    return limits


def _is_map(step: steps.Step) -> bool:
    return isinstance(step, steps.ItemStep) and isinstance(step.operation, plan.MapItems)


def _find_known_columns(step: steps.JoinStep) -> plan.KnownColumns:
    """Return () if the join needs no columns."""
    if step.blank_sides == (None, None):
        return ()
    from map_reduce.client.pipeline.known_columns import find_columns

    return tuple(None if side is None else find_columns(side) for side in step.blank_sides)


def _key_for_join(step: steps.JoinStep, side: int) -> plan.KeyForJoin:
    """Of a side that can be missing, even the rows without a key show its columns."""
    how = step.how if step.blank_sides[side] is None else "outer"
    return plan.KeyForJoin(how, side == 0, step.keys[side])


def _side_to_broadcast(how: plan.JoinKind, sizes: list[float]) -> int | None:
    """Return the side of a join that is broadcast if it is small: 0 is the left, 1 the right.

    No task would know that an item of that side has matched nothing, so such items must not be in
    the result.
    """
    if how == "inner":
        return 0 if sizes[0] < sizes[1] else 1
    return {"outer": None, "right": 0}.get(how, 1)


def _can_narrow(step: steps.JoinStep, side: int, sizes: list[float]) -> bool:
    """Whether the only side that can be broadcast is far the larger one, and the items of it that
    match nothing are not needed, not even for their columns."""
    is_larger = sizes[side] > max(NARROWED_BYTES_MIN, 2 * sizes[1 - side])
    return is_larger and step.how != "inner" and step.blank_sides == (None, None)


def _merge(first: _Flow, second: _Flow) -> _Flow:
    """Return the items of one flow, and then those of another."""
    names = (*first.names, *(name for name in second.names if name not in first.names))
    return _Flow((*first.feeds, *second.feeds), names, max(first.samples, second.samples))


def _if_broadcast(flow: _Flow, stage: int) -> _Flow:
    """Return the flow for the case that the output of this stage is broadcast."""
    inputs = (replace(f.input, broadcasts=(*f.input.broadcasts, stage)) for f in flow.feeds)
    return _with_inputs(flow, inputs)


def _unless_broadcast(flow: _Flow, stage: int) -> _Flow:
    """Return the flow for the case that the output of this stage is not broadcast."""
    return _with_inputs(flow, (replace(f.input, unless_broadcast=stage) for f in flow.feeds))


def _with_inputs(flow: _Flow, inputs: Iterable[StageInput]) -> _Flow:
    feeds = (Feed(new, feed.operations) for feed, new in zip(flow.feeds, inputs, strict=True))
    return flow._replace(feeds=tuple(feeds))


def _with_operation(feed: Feed, operation: ItemOperation) -> Feed:
    if _has_batches(feed) or isinstance(operation, plan.MapBatches):
        operation = replace(operation, label=operation.label._replace(follows_batch=True))
    return Feed(feed.input, (*feed.operations, operation))


def _has_calls(flow: _Flow) -> bool:
    return any(isinstance(operation, plan.CallItems) for operation in flow.feeds[0].operations)


def _has_batches(feed: Feed) -> bool:
    return any(isinstance(operation, plan.MapBatches) for operation in feed.operations)


def _name(*names: str) -> str:
    shown = [name for name in names if name != steps.HELPER] or names[:1]
    return shortened(redact_links(", ".join(shown)), NAME_CHARACTERS_MAX)
