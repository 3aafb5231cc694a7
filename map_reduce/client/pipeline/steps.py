"""The steps of a pipeline as the user wrote them: a graph of immutable values.

Each step refers to the steps whose items it takes. Steps are compared by identity: if two steps
take the items of the same one, the pipeline branches there.
"""

from __future__ import annotations

from typing import Any, Protocol

import msgspec

from map_reduce.execution.pipeline import plan
from map_reduce.execution.pipeline.plan import ItemKey, ItemOperation, JoinKind
from map_reduce.util.schema import Schema

HELPER = "seeding"
"""The name of the steps that ``planning/seed_paths.py`` adds. They have no numbers."""

DEDUPE = "dedupe"
"""The name of those that ``planning/dedupe.py`` adds."""

_WithFunction = (
    plan.MapItems
    | plan.FilterItems
    | plan.FlatMapItems
    | plan.ApplyReadyMade
    | plan.MapBatches
    | plan.CallItems
)


class SourceFacts(Protocol):
    """What the planner has to know of data that a pipeline reads."""

    @property
    def name(self) -> str:
        """A few words for people."""

    @property
    def is_unordered(self) -> bool:
        """Whether it is (key, value) pairs whose order depends on the cluster."""

    @property
    def is_table(self) -> bool:
        """Whether its items are known to be rows of Parquet or CSV files."""

    @property
    def unread(self) -> tuple[str, ...]:
        """The columns that pruning has removed from it."""

    def size_bytes(self) -> float:
        """Return its approximate size; infinite if that is unknown."""

    def schema(self, *, with_types: bool) -> Schema:
        """Return its columns, as far as they are known. Types can cost a sample."""


class _Numbered(msgspec.Struct, frozen=True, eq=False, kw_only=True):
    """The fields that all steps get by name.

    Attributes:
        is_part: whether it continues the step before it, whose number it then shares. The user has
            written one call for both.
        variables: those that its functions read (``changed_variables.py``).
    """

    is_part: bool = False
    variables: tuple[Any, ...] = ()


class Step(_Numbered, frozen=True, eq=False):
    """A step. ``name`` is such as "filter(is_paid)", and ``place`` such as "job.py:12"."""

    name: str
    place: str
    inputs: tuple[Step, ...]

    @property
    def item_operation(self) -> ItemOperation | None:
        """The operation of an :class:`ItemStep`; None for other steps."""
        return self.operation if isinstance(self, ItemStep) else None

    @property
    def function(self) -> Any:
        """The function that its operation calls, or None."""
        return get_function(self.item_operation)

    @property
    def is_filter(self) -> bool:
        """Whether it is a ``filter``, with or without managed calls."""
        operation = self.item_operation
        if isinstance(operation, plan.CallItems):
            return operation.method == "filter"
        return isinstance(operation, plan.FilterItems)

    @property
    def called_columns(self) -> ItemKey:
        """The columns that the function of a ``with_column`` gets; None for other steps."""
        operation = self.item_operation
        return operation.columns if isinstance(operation, plan.CallItems) else None

    @property
    def item_key(self) -> ItemKey:
        """The key by which it groups, counts, deduplicates or sorts; None for other steps."""
        if isinstance(self, GroupStep | CountStep | DistinctStep | SortStep):
            return self.key
        return None

    @property
    def join_kind(self) -> JoinKind | None:
        """The ``how`` of a :class:`JoinStep`; None for other steps."""
        return self.how if isinstance(self, JoinStep) else None

    @property
    def keys_and_reducers(self) -> tuple[Any, ...]:
        """Its key, its pair of join keys, its reducer and its combiner; None for each it lacks."""
        if isinstance(self, ReduceStep):
            return None, None, self.reduce, self.combine
        return self.item_key, self.keys if isinstance(self, JoinStep) else None, None, None


class ReadStep(Step, frozen=True, eq=False):
    """``replaces``: how many steps have run earlier to make its items; they keep their numbers."""

    sources: tuple[SourceFacts, ...]
    replaces: int = 0


class ItemStep(Step, frozen=True, eq=False):
    """A step that takes items one after another, and keeps their order."""

    operation: ItemOperation


class SampleStep(ItemStep, frozen=True, eq=False):
    """``has_seed``: whether the user has given the seed of its operation."""

    has_seed: bool


class ConcatStep(Step, frozen=True, eq=False):
    """Gives the items of its first input, and then those of its second."""


class RebalanceStep(Step, frozen=True, eq=False):
    """Stores its items, so that the next steps are divided into tasks anew."""


class LimitStep(Step, frozen=True, eq=False):
    count: int


class PersistStep(Step, frozen=True, eq=False):
    """``persisted`` has its items. The planner never gets this step: see ``upstream_runs.py``."""

    persisted: Any


class GroupStep(Step, frozen=True, eq=False):
    key: ItemKey


class CountStep(Step, frozen=True, eq=False):
    key: ItemKey


class ReduceStep(Step, frozen=True, eq=False):
    reduce: Any
    combine: Any


class DistinctStep(Step, frozen=True, eq=False):
    key: ItemKey


class SortStep(Step, frozen=True, eq=False):
    key: ItemKey
    reverse: bool


class JoinStep(Step, frozen=True, eq=False):
    """Pairs the items of its two inputs whose keys are equal."""

    keys: tuple[ItemKey, ItemKey]
    how: JoinKind
    blank_sides: tuple[Step | None, Step | None] = (None, None)
    """The inputs, as the user has written them, whose columns a merge needs if they are missing."""


def get_function(operation: ItemOperation | None) -> Any:
    """Return the function that an operation calls for its items or batches, or None."""
    if isinstance(operation, _WithFunction):
        return operation.function
    return None


def list_sources(ordered: list[Step]) -> list[SourceFacts]:
    """Return the sources that these steps read."""
    return [source for step in ordered if isinstance(step, ReadStep) for source in step.sources]


def in_running_order(last: Step) -> list[Step]:
    """Return a step and all that it depends on, each once, and each after its inputs."""
    ordered: dict[Step, None] = {}
    unfinished = [last]  # without recursion: a loop can add thousands of steps
    while unfinished:
        step = unfinished[-1]
        if missing := [earlier for earlier in step.inputs if earlier not in ordered]:
            unfinished += reversed(missing)
        else:
            ordered[unfinished.pop()] = None
    return list(ordered)
