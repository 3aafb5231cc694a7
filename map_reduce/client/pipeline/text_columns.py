"""Finds the columns that have a declared type, so that their strings are meant as text."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from map_reduce.client.pipeline import steps
from map_reduce.execution.pipeline import rows
from map_reduce.files import Csv
from map_reduce.plan.plan import RankedColumns
from map_reduce.sql.source import Sql
from map_reduce.util.column_names import fold_name
from map_reduce.util.key_kinds import list_columns


class TextColumns:
    """What a pipeline's inputs declare about the columns of the step ``last``."""

    def __init__(self, last: steps.Step) -> None:
        ordered = steps.topological_order(last)
        sources: list[Any] = steps.list_sources(ordered)
        files = [source.data for source in sources if isinstance(source.data, Csv)]
        self.has_stored_types = not files and all(
            source.is_table or isinstance(source.data, Sql) for source in sources
        )
        self.has_untyped_cells = any(not csv._is_inferred for csv in files)
        self._names = {
            fold_name(name)
            for csv in files
            for name, kind in (() if isinstance(csv.types, str) else csv.types)
            if not isinstance(kind, str)
        }
        self._computed = set[str]()
        self._group_key: tuple[Any, ...] = ()
        for step in ordered:
            if isinstance(step, steps.GroupStep | steps.CountStep):
                self._group_key = list_columns(step.key)
            for name, source in _list_new_columns(step):
                if callable(source):
                    self._computed.add(name)
                elif self.is_declared(source):
                    self._names.add(fold_name(name))

    def is_declared(self, name: object) -> bool:
        """Return whether ``types=``, a Parquet file or a database gives a column its type."""
        if self.has_stored_types:
            return True
        if isinstance(name, str):
            return fold_name(name) in self._names
        # The first element of a group or a count is its key.
        is_key = name in (None, 0) and {*map(type, self._group_key)} == {str}
        return is_key and all(map(self.is_declared, self._group_key))

    def can_have_empty_cells(self, name: str) -> bool:
        """Return whether "" in a column can be an empty CSV cell that no type has made None."""
        return self.has_untyped_cells and not (self.is_declared(name) or name in self._computed)


def _list_new_columns(step: steps.Step) -> Iterator[tuple[str, Any]]:
    """Yield each column that a step names, with the column or function that it comes from."""
    function = step.function
    if isinstance(function, rows.NewColumns):
        yield from zip(function.names, function.sources, strict=True)
    elif isinstance(function, rows.RenameColumns):
        yield from zip(function.new_names, function.names, strict=True)
    elif isinstance(step, steps.ReduceStep):
        figures = getattr(step.reduce, "figures", ()) if step.is_part else ()
        yield from ((figure.name, figure.column) for figure in figures)


def find_ranked_columns(last: steps.Step, key: Any) -> RankedColumns:
    """Return the columns of a sort key for which the user has not confirmed text order."""
    names = (None,) if key is None else list_columns(key)
    if not names:
        return ()
    text = TextColumns(last)
    return tuple((at, name) for at, name in enumerate(names) if not text.is_declared(name))


def find_untyped_keys(inputs: Sequence[steps.Step], keys: Sequence[Any]) -> tuple[int, ...]:
    """Return the positions of a join's key columns whose strings can be untyped CSV cells.

    ``types=`` for either side confirms both, because the other side need not be CSV.
    """
    texts = [*map(TextColumns, inputs)]
    positions = []
    for at, names in enumerate(zip(*map(list_columns, keys), strict=False)):
        sides = [*zip(texts, names, strict=True)]
        is_typed = any(text.is_declared(name) and not text.has_stored_types for text, name in sides)
        if not is_typed and any(text.has_untyped_cells for text in texts):
            positions.append(at)
    return tuple(positions)
