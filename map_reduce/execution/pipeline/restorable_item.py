"""Lets a fold start from an item itself, and undoes what the fold's function changes in it.

``folding.py`` uses this instead of a copy if the item has objects that compare by identity, such as
the nodes of a tree. A copy of such an object would fail ``is`` and ``in``.
"""

from __future__ import annotations

import copy
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from operator import is_
from typing import Any

from map_reduce.execution.operations.outlines import has_identity
from map_reduce.pickling import markers, objects

VALUES_PER_CALL = 200
"""Number of values that are compared for each call, on average."""

_CONTAINERS = (dict, list, set, deque)


def has_own_identity(value: Any) -> bool:
    """Return whether an object compares by identity, and a pickle would not preserve that."""
    return has_identity(type(value)) and markers.get_token(value) is None


class _Snapshot:
    """The direct contents of an object: a container's values, an array's or the attributes."""

    def __init__(self, target: Any) -> None:
        self.target = target
        self._base: Any = next((one for one in _CONTAINERS if isinstance(target, one)), None)
        kind: Any = type(target)
        self._has_attributes = markers.is_marker_class(kind)
        self._array = target.copy() if _is_writable_array(target) else None
        self.values = self._list_values()

    def has_changed(self) -> bool:
        if self._array is not None:
            return bool(self._array.tobytes() != self.target.tobytes())
        values = self._list_values()
        return len(values) != len(self.values) or not all(map(is_, values, self.values))

    def restore(self) -> None:
        target = self.target
        if self._array is not None:
            target[...] = self._array
        elif self._has_attributes:
            for name in chain(*objects.attributes_and_slots(target)):
                object.__delattr__(target, name)
            for name, value in _pair_up(self.values):
                object.__setattr__(target, name, value)
        elif self._base is dict:
            # A subclass such as OrderedDict must update its own structures.
            target.clear()
            for key, value in _pair_up(self.values):
                target[key] = value
        else:
            self._base.clear(target)
            (set.update if self._base is set else self._base.extend)(target, self.values)

    def count_values(self) -> int:
        return len(self.values) if self._array is None else int(self._array.nbytes) // 64

    def _list_values(self) -> list[Any]:
        if self._has_attributes:
            attributes, slots = objects.attributes_and_slots(self.target)
            return [*chain(*attributes.items(), *slots.items())]
        if self._base is dict:
            return [*chain.from_iterable(dict.items(self.target))]
        return [] if self._base is None else [*self._base.__iter__(self.target)]


def fold_until_changed(
    function: Callable[[Any, Any], Any], item: Any, values: Iterator[Any], parts: Iterable[Any]
) -> Any:
    """Fold values into an item until one of its ``parts`` changes, and return the total so far.

    After a change, the item is restored, and the total is a copy.
    """
    snapshots = [*map(_Snapshot, parts)]
    interval = 1 + sum(snapshot.count_values() for snapshot in snapshots) // VALUES_PER_CALL
    total = item
    for number, value in enumerate(values):
        total = function(total, value)
        if not number % interval and any(snapshot.has_changed() for snapshot in snapshots):
            break
    changed = [snapshot for snapshot in snapshots if snapshot.has_changed()]
    if not changed:
        return total
    # Markers keep their identity, unless they have changed.
    memo = {id(value): value for one in snapshots for value in one.values if _is_marker(value)}
    for snapshot in changed:
        memo.pop(id(snapshot.target), None)
    try:
        total = copy.deepcopy(total, memo)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  a user's class can raise anything
        # The total needs the changes, so the item keeps them, as with functools.reduce.
        return total
    for snapshot in changed:
        snapshot.restore()
    return total


def _is_marker(value: Any) -> bool:
    return type(value) is object or markers.get_token(value) is not None


def _pair_up(values: list[Any]) -> Iterator[tuple[Any, Any]]:
    return zip(values[::2], values[1::2], strict=True)


def _is_writable_array(value: Any) -> bool:
    is_array = type(value) is getattr(sys.modules.get("numpy"), "ndarray", None)
    return is_array and value.flags.writeable
