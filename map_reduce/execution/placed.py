"""Defines an item that travels with its place, from which its random numbers are made."""

from __future__ import annotations

from typing import Any, NamedTuple

from map_reduce.execution.error_text import format_value


class Placed(NamedTuple):
    """An item, and a text that no other item of its step has. People see only the item."""

    place: str
    item: Any

    def __repr__(self) -> str:
        return format_value(self.item)


def without_place(value: Any) -> Any:
    """Return the item of a :class:`Placed`, and any other value as it is."""
    return value.item if type(value) is Placed else value
