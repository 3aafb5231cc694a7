"""Removes the columns that no later step can see from rows, before they are stored."""

from __future__ import annotations

from typing import Any

from map_reduce.execution.pipeline.plan import PlanFunction
from map_reduce.util.column_names import AnySpellingRow


class DropColumns(PlanFunction, frozen=True):
    """Makes a row without these columns. Items that are no plain rows stay as they are."""

    names: tuple[str, ...]

    def __call__(self, row: Any) -> Any:
        if type(row) is dict:
            row = row.copy()
        elif type(row) is AnySpellingRow:
            row = AnySpellingRow(row)
        else:
            return row
        for name in self.names:
            row.pop(name, None)
        return row
