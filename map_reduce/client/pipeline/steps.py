"""The steps of a pipeline as the user wrote them: a graph of immutable values.

Each step refers to the steps whose items it takes. Steps are compared by identity: if two steps
take the items of the same one, the pipeline branches there.
"""

from __future__ import annotations

from typing import Any, Protocol

import msgspec

from map_reduce.execution.pipeline.plan import ItemKey, ItemOperation, JoinKind
from map_reduce.util.schema import Schema

HELPER = "seeding"
"""The name of the steps that ``placing.py`` adds. They have no numbers."""

DEDUPE = "dedupe"
"""The name of those that ``dedupe.py`` adds."""


class SourceFacts(Protocol):
    """What the planner has to know of data that a pipeline reads."""

    @property
    def name(self) -> str:
        """A few words for people."""

    @property
    def is_unordered(self) -> bool:
        """Whether it is (key, value) pairs whose order depends on the cluster."""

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
    """``persisted`` has its items. The planner never gets this step: see ``earlier_runs.py``."""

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
