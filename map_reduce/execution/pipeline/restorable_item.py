"""Lets a fold start from an item itself, and undoes what its function changes in shared objects.

``folding.py`` uses this instead of a copy if the item has objects that compare by identity, such as
the nodes of a tree. A copy of such an object would fail ``is`` and ``in``. So it is copied only if
it has changed, or contains an object that has changed.
"""

from __future__ import annotations

import copy
import sys
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from operator import is_
from typing import Any

from map_reduce.execution.operations.outlines import has_identity
from map_reduce.execution.shuffle.values_in_use import (
    find_containers,
    find_mutable_objects,
    list_members,
)
from map_reduce.pickling import markers, objects

VALUES_PER_CALL = 200
"""Number of values that are compared for each call, on average."""

_CONTAINERS = (dict, list, set, deque)
_BUFFERS = (array, bytearray)


class _Snapshot:
    """The direct contents of an object: a container's values, an array's or the attributes."""

    def __init__(self, target: Any) -> None:
        self.target = target
        self._base: Any = next((one for one in _CONTAINERS if isinstance(target, one)), None)
        kind: Any = type(target)
        self._has_attributes = markers.is_marker_class(kind)
        self._array = copy.copy(target) if _is_writable_array(target) else None
        self.values = self._list_values()

    def has_changed(self) -> bool:
        if self._array is not None:
            return _read_bytes(self._array) != _read_bytes(self.target)
        values = self._list_values()
        return len(values) != len(self.values) or not all(map(is_, values, self.values))

    def restore(self) -> None:
        target = self.target
        if self._array is not None:
            target[slice(None) if type(target) in _BUFFERS else ...] = self._array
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
        return len(self.values) if self._array is None else sys.getsizeof(self._array) // 64

    def _list_values(self) -> list[Any]:
        if self._has_attributes:
            attributes, slots = objects.attributes_and_slots(self.target)
            return [*chain(*attributes.items(), *slots.items())]
        if self._base is dict:
            return [*chain.from_iterable(dict.items(self.target))]
        return [] if self._base is None else [*self._base.__iter__(self.target)]


def fold_and_restore(
    function: Callable[[Any, Any], Any], item: Any, values: Iterator[Any], shared: Iterable[Any]
) -> Any:
    """Fold values into an item. If one of its ``shared`` objects changes, continue with a copy."""
    snapshots = [*map(_Snapshot, shared)]
    interval = 1 + sum(snapshot.count_values() for snapshot in snapshots) // VALUES_PER_CALL
    total = item
    for number, value in enumerate(values):
        total = function(total, value)
        if not number % interval:
            total = _detach_changes(total, snapshots)
    return _detach_changes(total, snapshots)


def _detach_changes(total: Any, snapshots: list[_Snapshot]) -> Any:
    """Return a total with its own copies of the changed objects, and restore the originals.

    The snapshots that are no longer needed are removed from the list.
    """
    changed = {id(snapshot.target): snapshot for snapshot in snapshots if snapshot.has_changed()}
    if not changed:
        return total
    before = find_mutable_objects([total])
    affected = find_containers(changed.keys(), total)
    members = filter(_compares_by_identity, list_members(total))
    kept = {id(member): member for member in members if id(member) not in affected}
    try:
        total = copy.deepcopy(total, kept)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  a user's class can raise anything
        # The total needs the changes, so the item keeps them, as with functools.reduce.
        snapshots.clear()
        return total
    after = find_mutable_objects([total])
    # An object keeps a change that was not made through the total, or that the copy still needs.
    for key in (changed.keys() & before.keys()) - after.keys():
        changed[key].restore()
    still_shared = after.keys() - changed.keys()
    snapshots[:] = [snapshot for snapshot in snapshots if id(snapshot.target) in still_shared]
    return total


def _compares_by_identity(value: Any) -> bool:
    return type(value) is object or has_identity(type(value))


def _pair_up(values: list[Any]) -> Iterator[tuple[Any, Any]]:
    return zip(values[::2], values[1::2], strict=True)


def _is_writable_array(value: Any) -> bool:
    is_array = type(value) is getattr(sys.modules.get("numpy"), "ndarray", None)
    return type(value) in _BUFFERS or (is_array and value.flags.writeable)


def _read_bytes(values: Any) -> bytes:
    return bytes(values) if type(values) in _BUFFERS else values.tobytes()
