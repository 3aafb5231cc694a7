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


def without_place(value: Any) -> Any:
    """Unwrap a :class:`Placed` item. Any other value is returned unchanged."""
    return value.item if type(value) is Placed else value
