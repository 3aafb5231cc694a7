"""The functions that make and take apart rows, for ``select``, ``assign``, ``drop``, ``rename``,
``aggregate`` and a sort in several directions. Their fields say which columns they read and give.

Pickled plans name these classes, so their names and the order of their fields are a format.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

from map_reduce.errors import shown
from map_reduce.execution.pipeline.getters import fuse_getters, write_tuple
from map_reduce.execution.pipeline.keys import KeyFunction, key_function, missing_column_error
from map_reduce.execution.pipeline.plan import ItemKey, PlanFunction
from map_reduce.util.column_names import AnySpellingRow, find_name
from map_reduce.util.descending import descending

ValueSource = Callable[[Any], Any] | str | int | None
"""Where a value comes from: a function of the row, a column, or (None) the row itself."""


class NewColumns(PlanFunction, frozen=True, dict=True):
    """Makes a row in which each of ``names`` has the value of its source."""

    names: tuple[str, ...]
    sources: tuple[ValueSource, ...]


class SelectColumns(NewColumns, frozen=True, dict=True):
    """The new row has only these columns."""

    def __call__(self, row: Any) -> Any:
        return self.direct(row)

    @cached_property
    def direct(self) -> KeyFunction:
        names = {f"name_{at}": name for at, name in enumerate(self.names)}
        cells = ", ".join(f"name_{at}: value_{at}" for at in range(len(names)))
        getters = [*map(key_function, self.sources)]
        return fuse_getters(self.sources, getters, f"{{{cells}}}", **names)


class AssignColumns(NewColumns, frozen=True, dict=True):
    """The new row also has the other columns. Each source sees the columns before it."""

    def __call__(self, row: Any) -> dict[str, Any]:
        if type(row) is not dict and not isinstance(row, Mapping):
            raise _no_row_error("assign", row)
        new: dict[str, Any] = row  # type: ignore[assignment]  # there is at least one column
        for name, get in self._getters:
            new = {**new, name: get(new)}
        return new

    @cached_property
    def _getters(self) -> list[tuple[str, KeyFunction]]:
        return list(zip(self.names, map(key_function, self.sources), strict=True))


class DeclareColumn(AssignColumns, frozen=True, dict=True):
    """Comes before the calls of ``with_column``, and tells the planner what they read and add.

    It only checks each row, so a wrong name costs no call, and is not hidden by a default.
    """

    def __call__(self, row: Any) -> Any:
        _row_type("with_column", row)
        for _, get in self._getters:
            get(row)
        return row


class KeyAndValues(PlanFunction, frozen=True, dict=True):
    """Makes a pair of a row: the key of its group, and a tuple of the values that aggregates need.

    A ``key`` that is a tuple has the source of each of its parts.
    """

    key: ValueSource | tuple[ValueSource, ...]
    sources: tuple[ValueSource, ...]

    def __call__(self, row: Any) -> Any:
        return self.direct(row)

    @cached_property
    def direct(self) -> KeyFunction:
        parts = self.key if isinstance(self.key, tuple) else (self.key,)
        key = write_tuple(0, len(parts)) if isinstance(self.key, tuple) else "value_0"
        sources = (*parts, *self.sources)
        result = f"{key}, {write_tuple(len(parts), len(sources))}"
        return fuse_getters(sources, [*map(key_function, sources)], result)


class GroupAsRow(PlanFunction, frozen=True):
    """Makes a row of a group's key and aggregates. ``key`` names the key's column or columns."""

    key: str | tuple[str, ...]

    def __call__(self, group: tuple[Any, dict[str, Any]]) -> dict[str, Any]:
        key, figures = group
        if isinstance(self.key, str):
            return {self.key: key, **figures}
        return dict(zip(self.key, key, strict=True), **figures)


class DirectedKey(PlanFunction, frozen=True, dict=True):
    """Gives an item's key, with the opposite order in the parts for which ``turned`` is true."""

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
    """Makes a row without these columns, which the row must have."""

    names: tuple[str, ...]

    def __call__(self, row: Any) -> dict[str, Any]:
        new = _row_type("drop", row)(row)
        for name in self.names:
            new.pop(name if name in new else _find_own("drop", name, row), None)
        return new


class RenameColumns(PlanFunction, frozen=True, dict=True):
    """Makes a row in which each of ``names`` has its new name, and keeps its place."""

    names: tuple[str, ...]
    new_names: tuple[str, ...]

    def __call__(self, row: Any) -> dict[str, Any]:
        kind = _row_type("rename", row)
        renamed = self._renamed
        if not renamed.keys() <= row.keys():
            renamed = {_find_own("rename", old, row): new for old, new in renamed.items()}
        new = {renamed.get(name, name): value for name, value in row.items()}
        if len(new) < len(row):
            taken = next(name for name in self.new_names if name in row and name not in renamed)
            raise ValueError(
                f"rename would give two columns the name {taken!r}; drop({taken!r}) first, or "
                "choose another name"
            )
        return new if kind is dict else kind(new)

    @cached_property
    def _renamed(self) -> dict[str, str]:
        return dict(zip(self.names, self.new_names, strict=True))


def _row_type(method: str, row: Any) -> type[dict[str, Any]]:
    """Return the class of a row that is made of this one. Raises TypeError if it is no row."""
    if type(row) is not dict and not isinstance(row, Mapping):
        raise _no_row_error(method, row)
    return AnySpellingRow if type(row) is AnySpellingRow else dict


def _no_row_error(method: str, item: Any) -> TypeError:
    return TypeError(
        f"{method} needs rows that are dicts, not {shown(item)}, of type {type(item).__name__}. "
        "Read a table with Csv(…), JsonLines(…) or Parquet(…), join with merge=True, or make the "
        "rows with select"
    )


def _find_own(method: str, name: str, row: Mapping[Any, Any]) -> str:
    """Return a row's spelling of a name. Raises KeyError if it has no such column."""
    if (found := find_name(name, row)) is None:
        raise missing_column_error(name, [*map(str, row)], method)
    return found
