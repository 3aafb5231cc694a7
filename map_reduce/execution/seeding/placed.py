"""Defines the wrapper that attaches a seed path to an item, to seed the item's random numbers."""

from __future__ import annotations

from typing import Any, NamedTuple

from map_reduce.execution.diagnostics.error_text import format_value


class Placed(NamedTuple):
    """An item together with its seed path, which is stored in ``place``.

    The seed path is unique within a step. Messages show only the item.
    """

    place: str
    item: Any

    def __repr__(self) -> str:
        return format_value(self.item)


class FromFailedBatch(NamedTuple):
    """An item from a failed batch, which will be retried as a batch of one."""

    item: Any

    def __repr__(self) -> str:
        return format_value(self.item)


def without_place(value: Any) -> Any:
    """Return what a step's function gets for a :class:`Placed` item, or else ``value`` itself."""
    if type(value) is not Placed:
        return value
    return [*value.item] if type(value.item) is FromFailedBatch else value.item
