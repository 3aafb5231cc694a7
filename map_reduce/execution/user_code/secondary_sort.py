"""Sorts each key's values before they are passed to reduce, in a job with ``sort_values``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from map_reduce.execution.shuffle.disk_list import DiskValues
from map_reduce.util.ordering import IncomparableError, Key, Ranked, choose_sort_key, in_order, rank


class SortingReduce:
    """Wraps a reduce function so that it receives each key's values in sorted order.

    The values are sorted by ``key``, or directly if ``key`` is None. The sort is stable, so ties
    keep the order of a sequential run.
    """

    def __init__(
        self, reduce: Callable[[Any, list[Any]], Any], key: Callable[[Any], Any] | None
    ) -> None:
        self.reduce = reduce
        self.key = key

    def __call__(self, key: Any, values: Sequence[Any]) -> Any:
        if len(values) > 1:
            try:
                if isinstance(values, DiskValues):
                    self._sort_on_disk(values)
                else:
                    values = in_order(values, self.key)
            except IncomparableError as error:
                raise TypeError(
                    f"the values cannot be sorted, which sort_values requires: {error}"
                ) from None
        return self.reduce(key, values)  # type: ignore[arg-type]

    def _sort_on_disk(self, values: DiskValues) -> None:
        """Sort values that do not fit in memory, by sorting them in parts and merging the parts."""
        sort_key = self.key
        ranks: set[Key | None] = set()

        def sort(part: list[Any]) -> list[Any]:
            ranks.add(
                choose_sort_key(part if sort_key is None else [sort_key(value) for value in part])
            )
            return in_order(part, sort_key)

        def choose_merge_key() -> Key | None:
            """Return the fastest sort key that is valid for all parts."""
            ranked = next((candidate for candidate in (Ranked, rank) if candidate in ranks), None)
            if sort_key is None or ranked is None:
                return sort_key or ranked
            return lambda value: ranked(sort_key(value))

        values.sort_with(sort, choose_merge_key)
