"""Groups scanned rows for an ``aggregate`` whose columns are all specified by name.

This extends ``column_groups.py``, which handles one value per row. The pairs have the form that the
aggregate reducer expects (``reducers/figures.py``): a partial result per key, or a tuple per row if
keys rarely repeat.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import repeat
from typing import Any

from map_reduce.execution.map import column_groups
from map_reduce.execution.map.collectors.contract import Collector
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.readers.columns.cells import AggregateFields
from map_reduce.reducers.columns import condense_aggregates
from map_reduce.reducers.figures import FiguresReducer


class AggregateGrouper(column_groups.ColumnGrouper):
    """Groups scanned rows that have any number of value columns."""

    def __init__(
        self, fields: AggregateFields, functions: LoadedFunctions, bound_bytes: int
    ) -> None:
        super().__init__(fields, functions, bound_bytes)
        self._fields = fields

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
        return zip(keys, condense_aggregates(reducer, keys, self._groups), strict=True)
