"""Detects that a call has changed its item, or the result of an earlier call.

A call gets its own copy of the item, and a cached result needs no call at all. So ``filter`` and
``with_column`` pass the original item on, and lose the change. The journal and the cache record
which calls have made a change, so that every run that uses their results can warn.

A stage holds the results of its calls until it stores them. So if a function reuses the object that
it returns, later steps get that object's last state, although the cache has the right results.

``operations/outlines.py`` defines the comparison.
"""

from __future__ import annotations

from itertools import islice
from typing import Any

from map_reduce.execution.operations.outlines import OBJECTS_MAX, differ, is_plain, read_content
from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.util.user_warnings import warn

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
    # This is a breadth-first search, so the list grows during the loop.
    for part in islice(parts, OBJECTS_MAX):
        kind: Any = type(part)
        if not (is_plain(kind) and (values := read_content(part))):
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


def describe_lost_changes(step: str) -> str:
    return (
        f"{step}: the function changes its argument, but later steps do not see that change, "
        "because this step calls the function with a copy. To keep the change, use map with the "
        "same call limits, and return the changed item. Otherwise, change a copy in the function"
    )


class ResultWatch:
    """Warns if one of an attempt's first results has changed by the end of the next call."""

    def __init__(self, step: str) -> None:
        self._step = step
        self._count = 0
        self._last: Any = None
        self._outline: list[Any] = []

    def add(self, result: Any) -> None:
        """Check the previous result, and watch this one."""
        if has_changed(self._last, self._outline):
            warn(
                f"{self._step}: the function changes an object after returning it. This step holds "
                "its results, so later steps get that object in its last state. Return a copy, "
                "such as copy.deepcopy(result)",
                subject=f"changed results of {self._step}",
            )
        self._count += 1
        self._last = result if self._count <= RESULTS_WATCHED else None
        self._outline = outline_item(self._last)
