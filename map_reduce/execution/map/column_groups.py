"""Groups rows that were scanned into raw cells, and condenses them into pairs for the collector.

If the map function is ``maps.fields``, plain rows are read without creating Python objects
(``readers/columns/``), and the function is called only for the other rows::

    plain rows ──▶ cells ──▶ groups ──▶ a few pairs for each key ──┬─▶ collector
    other rows ──▶ records ──▶ map ──▶ a pair for each row ────────┘

The groups are flushed before other rows are mapped, so that each key's values stay in order.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import chain, repeat
from typing import Any

from map_reduce.execution.map.collectors.contract import Collector
from map_reduce.execution.map.collectors.sums import SumDictCollector, SumTableCollector
from map_reduce.execution.user_code.counting import CountingMap
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.maps import Fields
from map_reduce.readers.columns.cells import AggregateFields, ScannedRows, decode_cell
from map_reduce.reducers import Reducer
from map_reduce.reducers.columns import condense
from map_reduce.util.native import compiled, kinds_of

HELD_BYTES_MAX = 32 << 20
"""Memory use at which the groups are flushed to the collector."""

SHARE_OF_BOUND = 64
"""The task's memory limit is divided by this number to get a size limit for the groups."""

FIRST_FLUSH_ROWS = 1 << 12
"""Number of rows in the first flush of a job without a combiner.

Flushing early lets the collector adapt to the data.
"""

ROWS_PER_KEY_MIN = 8
"""Minimum average number of rows per key at which partial results are cheaper than raw values."""

ROWS_AT_A_TIME = 1 << 12
"""Number of rows that are converted to Python objects at a time, if each row becomes a pair."""


class ColumnGrouper:
    """Buffers and groups scanned rows until it is worth passing them to the collector.

    Args:
        bound_bytes: the task's memory limit.
    """

    def __init__(
        self, fields: Fields | AggregateFields, functions: LoadedFunctions, bound_bytes: int
    ) -> None:
        assert compiled is not None
        tuple_length = 0 if fields.is_single else len(fields.fields)
        counts = isinstance(functions.map, CountingMap)
        width = max(1, len(fields.all) - len(fields.fields))
        self._groups = compiled.ColumnGroups(
            os.urandom(16), tuple_length, counts, decode_cell, width
        )
        self._reducer = _find_combining_reducer(functions)
        self._bytes_max = min(HELD_BYTES_MAX, bound_bytes // SHARE_OF_BOUND)
        self._is_probed = functions.combine is None

    def __len__(self) -> int:
        return len(self._groups)

    def add(self, rows: ScannedRows) -> bool:
        """Add rows, and return whether the caller should now call :meth:`take_pairs`."""
        groups = self._groups
        groups.add(rows.cells, rows.start, rows.end)
        if self._is_probed and len(groups) >= FIRST_FLUSH_ROWS:
            self._is_probed = False
            return True
        return self._is_full()

    def _is_full(self) -> bool:
        return self._groups.held_bytes() >= self._bytes_max

    def peek(self) -> tuple[list[Any], list[Any]]:
        """Return the keys, and the values of the first rows, without removing them."""
        if not self._groups:
            return [], []
        keys = self._get_keys()
        return keys, [value for _, value in self._get_rows(keys, 0)]

    def estimate_parts(self, keys: float, rows: float) -> float:
        """Return the maximum number of partial results for these numbers of keys and rows."""
        return min(keys, rows / ROWS_PER_KEY_MIN)

    def take_pairs(self, collector: Collector) -> Iterator[tuple[Any, Any]]:
        """Remove all rows and return them as pairs. Exhaust the iterator before adding rows."""
        return chain.from_iterable(self._take_parts(collector))

    def _take_parts(self, collector: Collector) -> Iterator[Iterator[tuple[Any, Any]]]:
        groups = self._groups
        keys = self._get_keys()
        if (pairs := self._aggregate_to_pairs(keys, collector)) is not None:
            yield pairs
        else:
            for start in range(0, len(groups), ROWS_AT_A_TIME):
                yield self._get_rows(keys, start)
        groups.clear()

    def _get_keys(self) -> list[Any]:
        return self._groups.keys()

    def _get_rows(self, keys: list[Any], start: int) -> Iterator[tuple[Any, Any]]:
        return zip(*self._groups.rows(keys, start, ROWS_AT_A_TIME), strict=True)

    def _can_condense(self, keys: list[Any]) -> bool:
        """Whether keys repeat often enough for condensing, and no two groups have equal keys.

        Equal keys such as 1 and 1.0 are grouped separately, so condensing would reorder their
        values.
        """
        return len(self._groups) >= ROWS_PER_KEY_MIN * len(keys) and len(set(keys)) == len(keys)

    def _aggregate_to_pairs(
        self, keys: list[Any], collector: Collector
    ) -> Iterator[tuple[Any, Any]] | None:
        """Return partial results as pairs, or None if condensing is incorrect or not worthwhile."""
        groups = self._groups
        if isinstance(collector, SumTableCollector | SumDictCollector):
            totals = groups.totals()
            if kinds_of(totals) == {int}:
                return zip(keys, totals, strict=True)
        if self._reducer is None or not self._can_condense(keys):
            return None
        values = condense(self._reducer, keys, groups)
        repeated = chain.from_iterable(map(repeat, keys, map(len, values)))
        return zip(repeated, chain.from_iterable(values), strict=True)


def _find_combining_reducer(functions: LoadedFunctions) -> Reducer | None:
    """Return the built-in reducer that provides the job's combiner, or None."""
    reducer = getattr(functions.combine, "__self__", None)
    is_own = isinstance(reducer, Reducer) and functions.combine == reducer.combine
    return reducer if is_own else None
