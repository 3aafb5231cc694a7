"""Connects a fold or an aggregate to the wrapper that skips its bad values."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from map_reduce.execution.seeding.seeders import SeededReduce, without_seeding
from map_reduce.reducers.skipping import SkipsValues


class GoodValuesReduce:
    """A reduce function that omits a key's bad values. It is also their ``ValueSkipper``.

    Args:
        reduce: a function for which :func:`skips_values` is true.
        counters: the counters of user code.

    Attributes:
        skip_value: skips a value or raises its error. ``SkippingReduce`` sets it.
    """

    skip_value: Callable[[Any, Exception], None]

    def __init__(self, reduce: Any, counters: dict[str, int]) -> None:
        self._seeded = reduce if isinstance(reduce, SeededReduce) else None
        self._reducer: SkipsValues = without_seeding(reduce)
        self._counters = counters

    def __call__(self, key: Any, values: list[Any]) -> Any:
        if self._seeded is not None:
            self._seeded.prepare(key)
        return self._reducer.reduce_good_values(key, values, self)

    def count_items(self, values: list[Any]) -> int:
        return self._reducer.count_items(values)

    def skip(self, item: Any, error: Exception) -> None:
        self.skip_value(item, error)

    def call(self, function: Callable[[Any, Any], Any], first: Any, second: Any) -> Any:
        before = self._counters.copy()
        try:
            return function(first, second)
        except Exception:
            self._counters.clear()
            self._counters.update(before)
            raise


def skips_values(reduce: Any) -> bool:
    """Return whether a reduce function can skip single values instead of their key."""
    return isinstance(without_seeding(reduce), SkipsValues)
