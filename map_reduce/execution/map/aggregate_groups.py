"""Groups the rows of an ``aggregate`` in the C extension.

This extends ``column_groups.py``, which handles one value per row. The pairs have the form that the
aggregate reducer expects (``reducers/figures.py``): a partial result per key, or a tuple per row if
keys rarely repeat.

A reader scans the rows if the ``aggregate`` directly follows it, and names all its columns.
Otherwise the steps create a pair for each row, and these pairs are scanned. That assumes that
replacing a cell by an equal one of the same type cannot be noticed, so no aggregate may call user
code.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, repeat
from typing import Any

from map_reduce.execution.map import column_groups
from map_reduce.execution.map.collectors.contract import Collector
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.readers.columns.cells import AggregateFields
from map_reduce.reducers.bad_values import SkippingFiguresReducer
from map_reduce.reducers.columns import condense_aggregates, condense_to_plain_parts
from map_reduce.reducers.figures import FiguresReducer
from map_reduce.util.native import compiled

PAIRS_AT_A_TIME = 1 << 10
"""Number of pairs that are scanned between two checks of the groups' size."""


class AggregateGrouper(column_groups.ColumnGrouper):
    """Groups scanned rows that have any number of value columns."""

    def __init__(
        self, fields: AggregateFields, functions: LoadedFunctions, bound_bytes: int
    ) -> None:
        super().__init__(fields, functions, bound_bytes)
        self._fields = fields
        self._allows_plain_parts = functions.allows_plain_parts
        self.scanned_pairs = 0

    def add_pairs(self, pairs: Iterator[Any]) -> tuple[Any, ...] | None:
        """Add pairs until they end, the groups are full, or a pair is not plain.

        Return None if the pairs have ended. Otherwise the caller must call :meth:`take_pairs`, and
        the result is a tuple that is empty or holds the pair that is not plain.
        """
        assert compiled is not None
        groups = self._groups
        fields = self._fields
        while True:
            # Check the size at fixed row counts, so that the output does not depend on the lengths
            # of the batches, which vary between runs.
            chunk = islice(pairs, PAIRS_AT_A_TIME - len(groups) % PAIRS_AT_A_TIME)
            cells, rest = compiled.scan_pairs(
                fields.all, len(fields.fields), fields.is_single, chunk
            )
            if not (cells or rest):
                return None
            groups.add(cells, 0, len(cells))
            self.scanned_pairs += len(cells)
            if rest or (len(groups) % PAIRS_AT_A_TIME == 0 and self._is_full()):
                return rest

    def _get_keys(self) -> list[Any]:
        return super()._get_keys() if self._fields.fields else [()]

    def _get_rows(self, keys: list[Any], start: int) -> Iterator[tuple[Any, Any]]:
        groups = self._groups
        columns = []
        for position in range(len(self._fields.values) or 1):
            groups.choose(position, False)  # noqa: FBT003
            own_keys, values = groups.rows(keys, start, column_groups.ROWS_AT_A_TIME)
            columns.append(values)
        rows = zip(*columns, strict=True) if self._fields.values else repeat(())
        return zip(own_keys, rows, strict=False)

    def _aggregate_to_pairs(
        self, keys: list[Any], collector: Collector
    ) -> Iterator[tuple[Any, Any]] | None:
        reducer = self._reducer
        merges_parts = isinstance(reducer, FiguresReducer) and reducer.merges_parts
        if not (merges_parts and self._can_condense(keys)):
            return None
        assert isinstance(reducer, FiguresReducer)
        groups = self._groups
        if isinstance(reducer, SkippingFiguresReducer) and self._can_have_bad_rows(reducer):
            return None
        parts = condense_to_plain_parts(reducer, keys, groups) if self._allows_plain_parts else None
        return zip(keys, parts or condense_aggregates(reducer, keys, groups), strict=True)

    def _can_have_bad_rows(self, reducer: SkippingFiguresReducer) -> bool:
        """Return whether a column that must be numeric has a value that is not a plain number."""
        for position, skips_none in reducer.numeric_inputs:
            self._groups.choose(position, skips_none)
            # The total of a key with such a value is the list of its values.
            if list in map(type, self._groups.totals()):
                return True
        return False
