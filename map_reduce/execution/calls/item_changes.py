"""Detects that a call has changed its item, or the result of an earlier call.

A call gets its own copy of the item, and a cached result needs no call at all. So ``filter`` and
``with_column`` pass the original item on. If later steps would have seen a change, the run fails.
The journal and the cache record each call's changes, because another run can have other steps.

A stage holds the results of its calls until it stores them. So if a function reuses the object that
it returns, later steps would get that object's last state. That fails the run too.

``operations/outlines.py`` defines the comparison.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from map_reduce.errors import FunctionError
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.diagnostics.error_causes import reject_result
from map_reduce.execution.operations.outlines import differ, is_plain, read_content
from map_reduce.execution.shuffle.serialization import SCALARS

RESULTS_WATCHED = 8
"""Number of an attempt's first results that are watched."""


def outline_item(item: Any) -> list[Any]:
    """Return a flat list of the sizes and values in an item, or [] if there is none to compare.

    Replacing a container with an equal one does not change this list.
    """
    if type(item) in SCALARS:
        return []
    outline: list[Any] = []
    parts = [item]
    seen: set[int] = set()
    # This is a breadth-first search, so the list grows during the loop.
    for part in parts:
        kind: Any = type(part)
        is_new = is_plain(kind) and id(part) not in seen
        seen.add(id(part))
        if not (is_new and (values := read_content(part, is_whole=True))):
            outline.append(part)
        elif SCALARS.issuperset(map(type, values)):
            outline += values
        else:
            outline += [value for value in values if type(value) in SCALARS]
            parts += [value for value in values if type(value) not in SCALARS]
    return outline


def has_changed(item: Any, before: list[Any]) -> bool:
    """Return whether an item differs from its earlier outline."""
    if not (before and (after := outline_item(item))):
        return False
    return differ(before, after)


class ChangeRule(NamedTuple):
    """Finds the changes that the calls of a ``filter`` or ``with_column`` make to their items.

    Attributes:
        columns: the columns that the function receives, or None for a filter.
        is_seen: returns whether later steps can see a change to a column, or to the whole item.
    """

    step: str
    columns: Any
    is_seen: Callable[[str | None], bool]

    def outline(self, item: Any) -> dict[Any, list[Any]]:
        """Return an outline for each column of a call's argument, or for None if it is no row."""
        if isinstance(self.columns, tuple):
            item = dict(zip(self.columns, item, strict=True))
        elif self.columns is not None:
            item = {self.columns: item}
        elif type(item) is not dict:
            return {None: outline_item(item)}
        return {name: outline_item(value) or [value] for name, value in item.items()}

    def record_changes(self, call: RecordCall, before: dict[Any, list[Any]]) -> None:
        """Add the changes since an earlier outline of its item to a call."""
        if call.changes_item is True:
            return
        after = self.outline(call.item)
        changed = [
            name for name in before | after if differ(before.get(name, []), after.get(name, []))
        ]
        if not all(type(name) is str for name in changed):
            call.changes_item = True
        elif changed:
            call.changes_item = (*(call.changes_item or ()), *changed)

    def can_lose(self) -> bool:
        """Return whether later steps can see a change to any of the function's arguments."""
        return any(map(self.is_seen, self._list_columns(changes=True)))

    def find_lost_change(self, calls: Iterable[RecordCall]) -> FunctionError | None:
        """Return the error for a successful call whose change would have been visible, or None."""
        if not any(map(self._loses_change, calls)):
            return None
        error = FunctionError(
            f"{self.step}: the function changes its argument, but this step can call it with a "
            "copy, or take its result from the cache, so later steps would miss the change. To "
            "keep the change, use map, with any call limits of this step, and return the changed "
            "item. Otherwise, change a copy in the function"
        )
        return reject_result(error)

    def _loses_change(self, call: RecordCall) -> bool:
        changes = call.changes_item
        if not changes:
            return False
        try:
            is_kept = self.columns is not None or bool(call.result)
        except Exception:  # noqa: BLE001  the map loop reports a result that has no truth value
            return False
        return is_kept and any(map(self.is_seen, self._list_columns(changes)))

    def _list_columns(self, changes: bool | tuple[str, ...]) -> tuple[str | None, ...]:
        if isinstance(changes, tuple):
            return changes
        columns = self.columns if isinstance(self.columns, tuple) else (self.columns,)
        return tuple(name if isinstance(name, str) else None for name in columns)


class ResultWatch:
    """Detects whether a function reuses the object that it returns."""

    def __init__(self, step: str) -> None:
        self._step = step
        self._count = 0
        self._last: Any = None
        self._outline: list[Any] = []

    def add(self, result: Any) -> FunctionError | None:
        """Watch a result, and return the error if the previous one has changed."""
        if has_changed(self._last, self._outline):
            error = FunctionError(
                f"{self._step}: the function changes an object after returning it. This step holds "
                "its results, so later steps would get that object in its last state. Return a "
                "copy, such as copy.deepcopy(result)"
            )
            return reject_result(error)
        self._count += 1
        # A result that was returned twice stays watched, because its change can come late.
        is_watched = self._count <= RESULTS_WATCHED or (result is self._last and self._outline)
        self._outline = outline_item(result) if is_watched else []
        self._last = result
        return None
