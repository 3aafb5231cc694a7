"""Detects that a call has changed its item, or the result of an earlier call.

A call gets its own copy of the item, and a cached result needs no call at all. So ``filter`` and
``with_column`` pass the original item on, and lose the change. The journal and the cache record
which calls have made a change, so that every run that uses their results can warn.

A stage holds the results of its calls until it stores them. So if a function reuses the object that
it returns, later steps get that object's last state, although the cache has the right results.

The comparison does not use the items' methods. It ignores private attributes and cached properties,
because reading an object can change them.
"""

from __future__ import annotations

import functools
import zlib
from collections import deque
from collections.abc import Iterable
from itertools import chain, islice
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.pickling.introspection import get_static_attribute
from map_reduce.pickling.objects import attributes_and_slots
from map_reduce.pickling.ownership import is_user_class
from map_reduce.util.user_warnings import warn

OBJECTS_MAX = 32
"""Maximum number of an item's containers and instances that are compared."""

VALUES_MAX = 256
"""Maximum number of an object's entries, or of kibibytes of its buffer, that are compared."""

RESULTS_WATCHED = 8
"""Number of an attempt's first results that are watched."""

_COLLECTIONS: tuple[Any, ...] = (list, tuple, set, deque)

_BUFFERS = frozenset((("builtins", "bytearray"), ("array", "array"), ("numpy", "ndarray")))


def outline_item(item: Any) -> list[Any]:
    """Return a flat list of the sizes and values in an item, or [] if there is none to compare."""
    try:
        return [] if type(item) in SCALARS else _flatten(item)
    except Exception:  # noqa: BLE001  a proxy's __dict__ can raise anything, but the item is valid
        return []


def _flatten(item: Any) -> list[Any]:
    outline: list[Any] = []
    parts = [item]
    # This is a breadth-first search, so the list grows during the loop.
    for part in islice(parts, OBJECTS_MAX):
        if (values := _list_values(part)) is None:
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
    return len(before) != len(after) or not all(map(_are_same, before, after))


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


def _are_same(first: Any, second: Any) -> bool:
    kind = type(first)
    return first is second or (kind in SCALARS and kind is type(second) and first == second)


def _list_values(part: Any) -> list[Any] | None:
    """Return an object's size and first values, or None if its state cannot be compared."""
    kind: Any = type(part)
    if issubclass(kind, dict):
        return _list_entries(dict.__len__(part), dict.items(part))
    for base in _COLLECTIONS:
        if issubclass(kind, base):
            return [base.__len__(part), *islice(base.__iter__(part), VALUES_MAX)]
    if (kind.__module__, kind.__name__) in _BUFFERS:
        return _checksum_buffer(part)
    if not _has_plain_attributes(kind):
        return None
    attributes, slots = attributes_and_slots(part)
    public = [entry for entry in (attributes | slots).items() if _is_state(kind, entry[0])]
    return _list_entries(len(public), public)


def _list_entries(count: int, entries: Iterable[tuple[Any, Any]]) -> list[Any]:
    return [count, *chain.from_iterable(islice(entries, VALUES_MAX))]


def _checksum_buffer(part: Any) -> list[Any] | None:
    try:
        with memoryview(part) as view:
            rows = max(1, (VALUES_MAX << 10) * len(view) // max(1, view.nbytes))
            return [view.nbytes, zlib.crc32(view[:rows].tobytes())]
    except (TypeError, ValueError, NotImplementedError):
        # Arrays of dates, and arrays without dimensions, have no buffer that can be sliced.
        return None


@functools.lru_cache(maxsize=1024)
def _has_plain_attributes(kind: type) -> bool:
    return kind is SimpleNamespace or (is_user_class(kind) and not issubclass(kind, type))


@functools.lru_cache(maxsize=4096)
def _is_state(kind: type, name: object) -> bool:
    """Return whether an instance attribute is public, and not the memo of a cached property."""
    if type(name) is not str or name.startswith("_"):
        return False
    descriptor = type(get_static_attribute(kind, name))
    is_memo = hasattr(descriptor, "__get__") and descriptor is not MemberDescriptorType
    return not is_memo
