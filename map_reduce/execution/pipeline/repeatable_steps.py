"""Proves that nobody can notice if some steps run a second time for an item."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property
from typing import Any

from msgspec.structs import astuple

from map_reduce.execution.operations.outlines import iter_values, outline_parts
from map_reduce.execution.seeding.placed import without_place
from map_reduce.plan import plan

_DATA_MODULES = frozenset(("builtins", "collections", "datetime", "decimal"))
"""Modules whose objects' methods have no effect outside these objects."""


class RepeatCheck:
    """Checks steps for side effects, counters, state and random numbers.

    Args:
        operations: the steps. None stands for an unknown step.
    """

    def __init__(self, operations: tuple[plan.ItemOperation | None, ...]) -> None:
        self._operations = operations

    def __call__(self, items: Iterable[Any]) -> bool:
        """Return whether the steps can be repeated for these items."""
        if (names := self._names) is None:
            return False
        outlines = (outline_parts([without_place(item)]).values() for item in items)
        contents = (content for parts in outlines for _, content in parts)
        kinds = {type(value) for content in contents for value in iter_values(content)}
        # The first run has consumed any iterator.
        if any(hasattr(kind, "__next__") for kind in kinds):
            return False
        # A method or a property of any other class can do anything.
        others = [kind for kind in kinds if kind.__module__ not in _DATA_MODULES]
        return not any(_is_code(getattr(kind, name, None)) for kind in others for name in names)

    @cached_property
    def _names(self) -> set[str] | None:
        """The attributes and globals that the steps use, or None if the steps can have effects."""
        # Imported lazily, because few generators complete their items.
        from map_reduce.analysis.harmless import find_stateless_codes

        functions: list[Any] = []
        for operation in self._operations:
            match operation:
                case plan.TakeAnswers():
                    return None
                case plan.MapItems() | plan.FilterItems() | plan.FlatMapItems():
                    functions.append(operation.function)
                case plan.KeyItems():
                    functions.append(operation.key)
                case _:
                    return None
        codes = find_stateless_codes(tuple(functions), _open_plan_function)
        if codes is None:
            return None
        names = {name for code in codes for name in code.co_names}
        return None if "print" in names else names


def _open_plan_function(value: Any) -> Iterable[Any] | None:
    if value is without_place:
        return ()
    return astuple(value) if issubclass(type(value), plan.PlanFunction) else None


def _is_code(attribute: Any) -> bool:
    return callable(attribute) or isinstance(attribute, property | cached_property)
