"""The contract between a reduce task and a reducer that can skip single values."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, runtime_checkable

SKIPPED: Any = object()
"""Sentinel that is returned in place of the result of a skipped key."""


class ValueSkipper(Protocol):
    """Receives the bad values of the key that is being reduced."""

    def skip(self, item: Any, error: Exception) -> None:
        """Report an item as a bad record. Raise if it cannot be skipped on its own."""

    def call(self, function: Callable[[Any, Any], Any], first: Any, second: Any) -> Any:
        """Call a user's function, and roll back its counters if it raises."""


@runtime_checkable
class SkipsValues(Protocol):
    """A reduce function for which each value is an item that can be skipped."""

    def reduce_good_values(self, key: Any, values: Any, skipper: ValueSkipper) -> Any:
        """Reduce a key without its bad values. Raise if no value can be blamed.

        Return :data:`SKIPPED` if all values were bad.
        """

    def count_items(self, values: Any) -> int:
        """Return the number of items that are lost if a key with these values is skipped."""
