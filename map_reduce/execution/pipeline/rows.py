"""Row functions for ``select``, ``assign``, ``drop``, ``rename``, ``aggregate`` and mixed sorts.

Their fields declare which columns they read and produce. Cache keys contain these classes, so
the class names and the order of their fields must not change.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

from map_reduce.errors import shown
from map_reduce.execution.diagnostics.error_text import find_pair_hint, with_hint
from map_reduce.execution.operations.getters import fuse_getters, tuple_expression
from map_reduce.execution.operations.keys import (
    KeyFunction,
    key_function,
    missing_column_error,
    suggest_default,
)
from map_reduce.plan.plan import ItemKey, PlanFunction
from map_reduce.util.column_names import AnySpellingRow, AssignedRow, find_name
from map_reduce.util.descending import descending

ValueSource = Callable[[Any], Any] | str | int | None
"""The source of a value: a function of the row, a column, or None for the row itself."""


class NewColumns(PlanFunction, frozen=True, dict=True):
    """Base class of functions that compute each column in ``names`` from the matching source."""

    names: tuple[str, ...]
    sources: tuple[ValueSource, ...]

    def _make_getters(self) -> list[KeyFunction]:
        return [
            key_function(source, can_be_constant=isinstance(source, str) and source != name)
            for name, source in zip(self.names, self.sources, strict=True)
        ]


class SelectColumns(NewColumns, frozen=True, dict=True):
    """Builds a row that has only the named columns."""

    def __call__(self, row: Any) -> Any:
        return self.direct(row)

    @cached_property
    def direct(self) -> KeyFunction:
        names = {f"name_{at}": name for at, name in enumerate(self.names)}
        cells = ", ".join(f"name_{at}: value_{at}" for at in range(len(names)))
        return fuse_getters(self.sources, self._make_getters(), f"{{{cells}}}", **names)


class AssignColumns(NewColumns, frozen=True, dict=True):
    """Adds or replaces columns of a row. Each source sees the columns assigned before it."""

    def __call__(self, row: Any) -> dict[str, Any]:
        if type(row) is not dict and not isinstance(row, Mapping):
            raise _make_non_dict_error("assign", row)
        # There is at least one column, so the loop always replaces the row with a dict.
        new: dict[str, Any] = row  # type: ignore[assignment]
        accepts_spellings = isinstance(row, AnySpellingRow)
        for name, get in self._getters:
            new = {**new, name: get(new)}
            if accepts_spellings:
                new = AssignedRow(new)
        return new

    @cached_property
    def _getters(self) -> list[tuple[str, KeyFunction]]:
        return list(zip(self.names, self._make_getters(), strict=True))


class DeclareColumn(AssignColumns, frozen=True, dict=True):
    """Declares to the planner which columns a ``with_column`` step reads and adds.

    This function runs before the step's calls.

    At run time it only validates each row. A wrong column name therefore wastes no call, and is not
    masked by a default.
    """

    def __call__(self, row: Any) -> Any:
        _row_type("with_column", row)
        for _, get in self._getters:
            get(row)
        return row


class KeyAndValues(PlanFunction, frozen=True, dict=True):
    """Turns a row into a pair of its group key and a tuple of the values to aggregate.

    If ``key`` is a tuple, it has one source for each component of the key.
    """

    key: ValueSource | tuple[ValueSource, ...]
    sources: tuple[ValueSource, ...]

    def __call__(self, row: Any) -> Any:
        return self.direct(row)

    @cached_property
    def direct(self) -> KeyFunction:
        parts = self.key if isinstance(self.key, tuple) else (self.key,)
        key = tuple_expression(0, len(parts)) if isinstance(self.key, tuple) else "value_0"
        sources = (*parts, *self.sources)
        result = f"{key}, {tuple_expression(len(parts), len(sources))}"
        return fuse_getters(sources, [*map(key_function, sources)], result)


class GroupAsRow(PlanFunction, frozen=True):
    """Builds a row from a group's key and aggregates. ``key`` names the key column or columns."""

    key: str | tuple[str, ...]

    def __call__(self, group: tuple[Any, dict[str, Any]]) -> dict[str, Any]:
        key, figures = group
        if isinstance(self.key, str):
            return {self.key: key, **figures}
        return dict(zip(self.key, key, strict=True), **figures)


class DirectedKey(PlanFunction, frozen=True, dict=True):
    """Computes a sort key with a separate direction for each component.

    A component sorts in descending order if its flag in ``turned`` is true.
    """

    key: ItemKey
    turned: tuple[bool, ...]

    def __call__(self, item: Any) -> tuple[Any, ...]:
        key = self._get_key(item)
        length = len(self.turned)
        if not isinstance(key, tuple | list) or len(key) != length:
            raise ValueError(
                f"reverse has {length} directions, so each key must be a tuple of {length} values, "
                f"not {shown(key)}"
            )
        parts: list[Any] = []
        for part, is_turned in zip(key, self.turned, strict=True):
            parts += descending(part) if is_turned else (part,)
        return tuple(parts)

    @cached_property
    def _get_key(self) -> KeyFunction:
        return key_function(self.key)


class WithoutColumns(PlanFunction, frozen=True):
    """Returns a copy of a row without the named columns, all of which must exist."""

    names: tuple[str, ...]

    def __call__(self, row: Any) -> dict[str, Any]:
        new = _row_type("drop", row)(row)
        for name in self.names:
            new.pop(name if name in new else _find_spelling("drop", name, row), None)
        return new


class RenameColumns(PlanFunction, frozen=True, dict=True):
    """Returns a copy of a row with ``names`` renamed to ``new_names``, keeping the column order."""

    names: tuple[str, ...]
    new_names: tuple[str, ...]

    def __call__(self, row: Any) -> dict[str, Any]:
        kind = _row_type("rename", row)
        renamed = self._rename_map
        if not renamed.keys() <= row.keys():
            renamed = {_find_spelling("rename", old, row): new for old, new in renamed.items()}
        new = {renamed.get(name, name): value for name, value in row.items()}
        if len(new) < len(row):
            taken = next(name for name in self.new_names if name in row and name not in renamed)
            raise ValueError(
                f"rename would give two columns the name {taken!r}; drop({taken!r}) first, or "
                "choose another name"
            )
        return new if kind is dict else kind(new)

    @cached_property
    def _rename_map(self) -> dict[str, str]:
        return dict(zip(self.names, self.new_names, strict=True))


def _row_type(method: str, row: Any) -> type[dict[str, Any]]:
    """Return the class for rows derived from ``row``. Raises TypeError if it is not a mapping."""
    if type(row) is not dict and not isinstance(row, Mapping):
        raise _make_non_dict_error(method, row)
    return type(row) if isinstance(row, AnySpellingRow) else dict


def _make_non_dict_error(method: str, item: Any) -> TypeError:
    error = TypeError(
        f"{method} needs rows that are dicts, not {shown(item)}, of type {type(item).__name__}"
    )
    hint = find_pair_hint(item) or "make the rows with select(name=function)"
    if isinstance(item, str):
        hint += ", or read a table with Csv(…), JsonLines(…) or Parquet(…)"
    return with_hint(error, hint)


def _find_spelling(method: str, name: str, row: Mapping[Any, Any]) -> str:
    """Return a column name as the row spells it. Raises KeyError if there is no such column."""
    if (found := find_name(name, row)) is None:
        raise missing_column_error(name, [*map(str, row)], suggest_default(name, method))
    return found
