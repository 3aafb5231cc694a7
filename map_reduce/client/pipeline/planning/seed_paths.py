"""Rewrites the steps of a pipeline that has a seed or a sample, so that items carry seed paths.

Tasks, partitions and stages depend on the cluster. A *seed path* (a "place" in stored names)
depends only on the input and the steps, and no two items of a step have the same one:

======================================= =========================================================
step                                    the seed path of each output item
======================================= =========================================================
``read``                                the record's path, or the key's for a job's results
``map``, ``filter``, ``sample``,        the input item's path
``sort``, ``distinct``, ``rebalance``,
``limit``
``persist``, and a ``limit`` that can   the position, as in a list
run as a separate job
``persist`` of items in a varying order the key's path after a group, or else the item's digest
``flat_map``                            the input item's path, plus the index in the results
``concat``                              unchanged, but marked if it is from the second input
``group_by``, ``count_by``,             the key's path
``reduce_by_key``
``join``                                the paths of both input items
``map_batches``                         the batch's path plus the index; unseeded, the position
======================================= =========================================================

The order after a shuffle also depends on the cluster. If a later step can observe that order, the
items are first sorted by seed path. Items carry their seed paths only up to the last step that
needs them, and the planner receives ordinary steps.

Persisted items are stored without seed paths, because a later action can be the first to sample
them. ``item_order.py`` decides whether their positions can serve as seed paths.

A step that cannot draw random numbers needs no seed paths, and an exact sum needs no particular
order (``seed_analysis.py``). A stable plan (``compiler.py``) provides both anyway, because seed
paths and sorts are part of its cache keys.
"""

from __future__ import annotations

from collections import Counter
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from msgspec.structs import asdict, replace

from map_reduce.client.inputs.seeding import seed_reduce
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.item_order import (
    find_inputs_to_sort,
    find_sampled_steps,
    find_varying_batches,
)
from map_reduce.client.pipeline.planning.seed_names import name_steps
from map_reduce.client.pipeline.steps import Step
from map_reduce.execution.pipeline import placed_items
from map_reduce.execution.pipeline.placed_items import PlacedKey
from map_reduce.execution.seeding.placed import without_place
from map_reduce.execution.seeding.seeders import HarmlessSeeder, Seeder
from map_reduce.job import Options
from map_reduce.plan import plan
from map_reduce.plan.places import InputPlaces, digest_string

if TYPE_CHECKING:
    from map_reduce.client.pipeline.planning.seed_analysis import SeedAnalysis

STEPS_BEFORE_SEED_PATHS_MAX = 20
"""Maximum number of steps that run before seed paths are assigned. The planner always fuses these.
"""

_SEED_PATH_OPERATIONS: dict[type, Any] = {
    plan.MapItems: plan.MapPlaced,
    plan.FilterItems: plan.FilterPlaced,
    plan.FlatMapItems: plan.FlatMapPlaced,
    plan.ApplyReadyMade: plan.ApplyToPlaced,
    plan.CallItems: plan.CallPlaced,
}


class _Items(NamedTuple):
    """The items of a rewritten step.

    Attributes:
        is_placed: whether the items carry seed paths.
        is_ordered: whether their order is the same on any cluster.
        concats: the maximum number of ``concat`` steps on any path from a source to this step.
    """

    step: Step
    is_placed: bool
    is_ordered: bool
    concats: int = 0


def add_seed_paths(last: Step, options: Options, *, shows_order: bool) -> Step:
    """Return a step equivalent to ``last``, whose random choices are derived from seed paths.

    Args:
        shows_order: whether the action's result depends on the order of the items.
    """
    return _Rewriter(last, options, shows_order and options.seed is not None).finish()


class _Rewriter:
    def __init__(self, last: Step, options: Options, shows_order: bool) -> None:
        self._last = last
        self._seed = options.seed
        self._skips = options.skip is not None
        self._shows_order = shows_order
        self._steps = steps.topological_order(last)
        self._names = name_steps(self._steps)
        self._is_cached = bool(options.cache)
        self._consumers = Counter(earlier for step in self._steps for earlier in step.inputs)
        self._sampled_steps = find_sampled_steps(self._steps)
        self._inputs_to_sort: set[tuple[Step, Step]] = set()
        # With a seed, the input of every group is sorted anyway.
        if self._seed is None:
            self._inputs_to_sort = find_inputs_to_sort(self._steps, is_cached=self._is_cached)
        self._varying_batches = find_varying_batches(self._steps)
        self._items: dict[Step, _Items] = {}
        self._with_fixed_order: set[Step] = {last} if shows_order else set()
        self._with_seed_paths: set[Step] = set()
        self._find_seeding_requirements()

    def _find_seeding_requirements(self) -> None:
        """Find the steps that need a deterministic order, and the steps that need seed paths."""
        for step in reversed(self._steps):
            if self._needs_input_order(step):
                self._with_fixed_order.update(step.inputs)
        unordered: set[Step] = set()
        for step in self._steps:
            has_unordered_input = not unordered.isdisjoint(step.inputs)
            if self._has_nondeterministic_order(step) or (
                has_unordered_input and not self._sorts_inputs(step)
            ):
                unordered.add(step)
        self._with_seed_paths = unordered & self._with_fixed_order
        self._with_seed_paths.update(earlier for _, earlier in self._inputs_to_sort)
        for step in reversed(self._steps):
            self._with_seed_paths.update(step.inputs[: self._count_inputs_with_seed_paths(step)])

    def _has_nondeterministic_order(self, step: Step) -> bool:
        """Return whether a step's items must be sorted before a step that observes their order.

        Without a seed, persisted items keep their order, so that a ``limit`` or a ``distinct``
        keeps the same items whether or not a sample follows.
        """
        if not isinstance(step, steps.ReadStep):
            return isinstance(step, (*steps.GROUPING, steps.DistinctStep, steps.JoinStep))
        if step.seed_path_basis != "position":
            return self._seed is not None
        return any(source.is_unordered for source in step.sources)

    @cached_property
    def _seed_analysis(self) -> SeedAnalysis:
        # Imported lazily, because a sample without a seed does not need it.
        from map_reduce.client.pipeline.planning.seed_analysis import (
            SeedAnalysis,
        )

        return SeedAnalysis(self._steps)

    def _is_seeded(self, step: Step) -> bool:
        """Return whether a step's functions, if it has any, need a seeder."""
        return self._seed is not None and (
            self._is_cached or step not in self._seed_analysis.deterministic
        )

    def _make_seeder(self, step: Step) -> Seeder | None:
        is_sample = isinstance(step, steps.SampleStep)
        if self._seed is None or not (is_sample or self._is_seeded(step)):
            return None
        is_harmless = step in self._seed_analysis.harmless and not isinstance(
            step, steps.ReduceStep
        )
        return (HarmlessSeeder if is_harmless else Seeder)(self._seed, self._names[step])

    def _needs_input_order(self, step: Step) -> bool:
        """Return whether the order of a step's input items matters."""
        if isinstance(step, steps.CountStep | steps.JoinStep):
            return False
        if isinstance(step, steps.ReduceStep) and step in self._order_independent_steps:
            return False
        if isinstance(step, steps.GroupStep | steps.ReduceStep) or steps.replaces_job(step):
            return self._seed is not None
        if isinstance(step, steps.DistinctStep | steps.LimitStep) or steps.get_batch_size(step):
            return self._seed is not None or step in self._sampled_steps
        return step in self._with_fixed_order

    @cached_property
    def _order_independent_steps(self) -> set[Step]:
        """The reductions that follow a shuffle but do not need sorted input."""
        if self._seed is None or self._is_cached:
            return set()
        return {
            step
            for step in self._steps
            if isinstance(step, steps.ReduceStep)
            and any(map(self._has_nondeterministic_order, steps.topological_order(step.inputs[0])))
            and self._seed_analysis.ignores_order(step)
        }

    def _sorts_inputs(self, step: Step) -> bool:
        """Return whether a step's inputs must be put into a deterministic order first.

        Plain item steps defer the sort to a later step, so that they can run on groups that are too
        large to store.
        """
        is_plain = isinstance(step, steps.ItemStep) and not isinstance(
            step.operation, plan.CallItems | plan.MapBatches
        )
        return self._needs_input_order(step) and not is_plain

    def _needs_seed_paths(self, step: Step) -> bool:
        if steps.get_batch_size(step) or steps.replaces_job(step):
            return False
        if isinstance(step, steps.SampleStep) or (
            _calls_function_per_item(step) and self._is_seeded(step)
        ):
            return True
        return step in self._with_seed_paths and not isinstance(step, steps.GROUPING)

    def _count_inputs_with_seed_paths(self, step: Step) -> int:
        """Return how many of a step's inputs, counting from the first, need seed paths."""
        if not self._needs_seed_paths(step):
            return 0
        is_seeded = self._is_cached or self._is_seeded(step)
        return 1 if _is_filtering_join(step) and not is_seeded else len(step.inputs)

    def finish(self) -> Step:
        for step in self._steps:
            self._items[step] = self._rewrite(step)
        return self._input(self._last, is_placed=False, is_ordered=self._shows_order).step

    def _input(
        self, step: Step, *, is_placed: bool, is_ordered: bool, consumer: Step | None = None
    ) -> _Items:
        """Return a step's items, sorted or stripped of seed paths as their consumer requires."""
        items = self._items[step]
        if (is_ordered and not items.is_ordered) or (consumer, step) in self._inputs_to_sort:
            by_place = steps.SortStep(steps.HELPER, step.place, (items.step,), 0, reverse=False)
            items = items._replace(step=by_place, is_ordered=True)
        if items.is_placed and not is_placed:
            items = items._replace(step=_map(items.step, without_place), is_placed=False)
        return items

    def _rewrite(self, step: Step) -> _Items:
        if isinstance(step, steps.ReadStep):
            return self._read(step)
        placed = self._count_inputs_with_seed_paths(step)
        sorts = self._sorts_inputs(step)
        inputs = [
            self._input(earlier, is_placed=side < placed, is_ordered=sorts, consumer=step)
            for side, earlier in enumerate(step.inputs)
        ]
        if placed and self._can_precede_seed_paths(step, placer := inputs[0].step):
            earlier = replace(step, inputs=placer.inputs)
            return inputs[0]._replace(step=replace(placer, inputs=(earlier,)))
        concats = max(items.concats for items in inputs) + isinstance(step, steps.ConcatStep)
        is_ordered = not self._has_nondeterministic_order(step) and all(
            items.is_ordered for items in inputs
        )
        if steps.replaces_job(step):
            concats = 0
            is_ordered = True
        is_placed = bool(placed)
        seeder = self._make_seeder(step)
        new = replace(step, inputs=tuple(items.step for items in inputs))
        if steps.get_batch_size(step) and seeder is not None:
            return _Items(
                self._rewrite_with_fixed_batches(new, seeder),
                is_placed=True,
                is_ordered=is_ordered,
                concats=concats,
            )
        if is_placed:
            new = _adapt_to_seed_paths(new, seeder, concats, placed)
        elif isinstance(new, steps.ReduceStep) and seeder is not None:
            reduce, combine = seed_reduce(new.reduce, new.combine, seeder)
            new = replace(new, reduce=reduce, combine=combine)
        if isinstance(step, steps.GROUPING):
            is_placed = step in self._with_seed_paths
            new = _map(new, placed_items.place_by_key) if is_placed else new
        elif (
            steps.get_batch_size(step) or steps.replaces_job(step)
        ) and step in self._with_seed_paths:
            if step in self._varying_batches:
                new = _place_by_content(new)
            else:
                new = _apply(new, plan.PlaceByPosition())
            is_placed = True
        return _Items(new, is_placed, is_ordered, concats)

    def _can_precede_seed_paths(self, step: Step, placer: Step) -> bool:
        """Return whether a step can run on a source's records before they get their seed paths.

        The reader then still knows each item's record, and a filter can drop rows early.
        """
        operation = placer.item_operation
        return (
            type(operation) is plan.PlaceRecords
            and not operation.places.by_key
            and type(step.item_operation) in (plan.MapItems, plan.FilterItems)
            and not (self._is_cached or self._is_seeded(step))
            and self._consumers[step.inputs[0]] == 1
            and len(steps.topological_order(placer)) <= STEPS_BEFORE_SEED_PATHS_MAX
        )

    def _read(self, step: steps.ReadStep) -> _Items:
        if step not in self._with_seed_paths:
            return _Items(
                step,
                is_placed=False,
                is_ordered=not self._has_nondeterministic_order(step),
                concats=len(step.sources) - 1,
            )
        if step.seed_path_basis != "position":
            is_ordered = not self._has_nondeterministic_order(step)
            return _Items(_place_persisted_items(step), is_placed=True, is_ordered=is_ordered)
        parts = [
            _apply(
                replace(step, sources=(source,)),
                plan.PlaceRecords(InputPlaces(by_key=source.is_unordered)),
            )
            for source in step.sources
        ]
        needs_order = step in self._with_fixed_order
        for number, source in enumerate(step.sources):
            if needs_order and source.is_unordered:
                parts[number] = steps.SortStep(
                    steps.HELPER, step.place, (parts[number],), 0, reverse=False
                )
        whole = parts[0]
        for number, part in enumerate(parts[1:], 1):
            marked = _map(part, placed_items.MarkPlace(number))
            whole = steps.ConcatStep(steps.HELPER, step.place, (whole, marked))
        return _Items(
            whole,
            is_placed=True,
            is_ordered=needs_order or not self._has_nondeterministic_order(step),
            concats=len(parts) - 1,
        )

    def _rewrite_with_fixed_batches(self, step: Step, seeder: Seeder) -> Step:
        """Rewrite a ``map_batches`` step so that its batches are independent of task boundaries."""
        operation: Any = cast(steps.ItemStep, step).operation
        numbered = _apply(step.inputs[0], plan.NumberBatches(steps.get_batch_size(step)))
        groups = steps.GroupStep(steps.HELPER, step.place, (numbered,), 0)
        batches: Step = _map(groups, placed_items.make_batch)
        batches = steps.SortStep(steps.HELPER, step.place, (batches,), 0, reverse=False)
        if isinstance(operation, plan.CallItems):
            calls = plan.CallPlaced(
                operation.function, operation.policy, "flat_map", 0, operation.rule, seeder
            )
            return replace(step, inputs=(batches,), operation=calls)
        if not self._skips:
            whole = plan.FlatMapPlaced(operation.function, seeder)
            return replace(step, inputs=(batches,), operation=whole)
        tried = _apply(batches, plan.TryBatches(operation.function, seeder, is_retry=False))
        stored = steps.RebalanceStep(steps.HELPER, step.place, (tried,))
        retry = plan.TryBatches(operation.function, seeder, is_retry=True)
        return replace(step, inputs=(stored,), operation=retry)


def _adapt_to_seed_paths(step: Any, seeder: Seeder | None, concats: int, sides: int) -> Step:
    """Return an equivalent step whose first ``sides`` inputs carry seed paths."""
    match step:
        case steps.SampleStep() if seeder is not None and not step.has_seed:
            seed = int.from_bytes(digest_string(seeder.name_call("")), "big")
            return replace(step, operation=replace(step.operation, seed=seed))
        case steps.SampleStep() | steps.RebalanceStep() | steps.LimitStep():
            return step
        case steps.ItemStep():
            kind = _SEED_PATH_OPERATIONS[type(step.operation)]
            seeder = seeder if _calls_function_per_item(step) else None
            return replace(step, operation=kind(**asdict(step.operation), seeder=seeder))
        case steps.ConcatStep():
            first, second = step.inputs
            return replace(step, inputs=(first, _map(second, placed_items.MarkPlace(concats))))
        case steps.JoinStep():
            keys = tuple(
                PlacedKey(
                    key, seeder and replace(seeder, step=f"{seeder.step} {side}"), is_for_join=True
                )
                for side, key in enumerate(step.keys[:sides])
            )
            joined = replace(step, keys=keys + step.keys[sides:])
            return joined if _is_filtering_join(step) else _map(joined, placed_items.place_pair)
    return replace(step, key=PlacedKey(step.key, seeder))  # type: ignore[no-any-return]


def create_first_seeder(seed: int, name: str) -> Seeder:
    """Return the seeder that a step with this name would get directly after ``read``."""
    read = steps.ReadStep("", "", (), ())
    step = Step(name, "", (read,))
    return Seeder(seed, name_steps([read, step])[step])


def _calls_function_per_item(step: Step) -> bool:
    """Return whether a step calls a user function for each item."""
    if isinstance(step, steps.ItemStep):
        is_own = isinstance(step.operation, plan.ApplyReadyMade | plan.SampleItems)
        return not is_own and step.name != steps.HELPER
    keys = step.keys if isinstance(step, steps.JoinStep) else (step.item_key,)
    return any(map(callable, keys))


def _is_filtering_join(step: Step) -> bool:
    """Return whether a step is a semi or anti join, which only filters its left side."""
    return step.join_kind in ("semi", "anti")


def _place_persisted_items(step: steps.ReadStep) -> Step:
    if step.seed_path_basis == "key":
        return _apply(step, plan.PlaceRecords(InputPlaces(by_key=True)))
    if step.seed_path_basis == "unique content":
        # Imported lazily, because few pipelines need it.
        from map_reduce.execution.seeding import content_paths

        return _map(step, content_paths.place_unique_item)
    return _place_by_content(step)


def _place_by_content(step: Step) -> Step:
    """Return a step's items in the same order, with seed paths that do not depend on that order."""
    # Imported lazily, because few pipelines need it.
    from map_reduce.execution.seeding import content_paths

    numbered = _apply(step, plan.NumberBatches(1))
    groups = steps.GroupStep(steps.HELPER, step.place, (numbered,), content_paths.digest_contents)
    placed = _apply(groups, plan.FlatMapItems(content_paths.place_copies))
    by_position = steps.SortStep(steps.HELPER, step.place, (placed,), 0, reverse=False)
    return _map(by_position, content_paths.remove_position)


def _apply(step: Step, operation: plan.ItemOperation) -> Step:
    return steps.ItemStep(steps.HELPER, step.place, (step,), operation)


def _map(step: Step, function: Any) -> Step:
    return _apply(step, plan.MapItems(function))
