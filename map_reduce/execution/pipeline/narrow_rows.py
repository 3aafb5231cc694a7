"""Removes columns that no later step reads, before the rows are stored."""

from __future__ import annotations

from typing import Any

from map_reduce.plan.plan import PlanFunction
from map_reduce.util.column_names import AnySpellingRow


class DropColumns(PlanFunction, frozen=True):
    """Returns a copy of a row without the given columns. Other kinds of items pass unchanged."""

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
