"""Lets a fold start from an item itself, and undoes what its function changes in the item.

A copy of the whole item would fail ``is``, and ``in`` for objects that compare by identity. So the
total gets a copy of an object only after the function has changed it. The original is then
restored.
"""

from __future__ import annotations

import copy
import sys
from array import array
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from functools import cached_property, lru_cache, reduce
from inspect import getattr_static
from itertools import chain
from operator import is_
from typing import Any

from map_reduce.execution.operations.outlines import has_plain_attributes
from map_reduce.execution.pipeline.item_parts import ItemParts
from map_reduce.pickling import objects

VALUES_PER_CALL = 200
"""Number of values that are compared for each call, on average."""

OBJECT_COST = 20
"""Cost of comparing an object, in addition to its values."""

_CONTAINERS = (dict, list, set, deque)
_BUFFERS = (array, bytearray)


class _Snapshot:
    """The direct contents of an object: its attributes, and a container's or an array's values."""

    def __init__(self, target: Any) -> None:
        self.target = target
        self._base: Any = next((one for one in _CONTAINERS if issubclass(type(target), one)), None)
        kind: Any = type(target)
        self._has_attributes = has_plain_attributes(kind)
        self._array = copy.copy(target) if _is_writable_array(target) else None
        self._attributes = self._list_attributes()
        self._values = self._list_values()

    @property
    def is_complete(self) -> bool:
        """Whether the snapshot can show changes. It cannot for a data frame, for example."""
        is_known = self._base is not None or isinstance(self.target, tuple)
        return is_known or self._has_attributes or self._array is not None

    def has_changed(self) -> bool:
        if self._array is not None:
            return _read_bytes(self._array) != _read_bytes(self.target)
        has_same_values = _are_same(self._list_values(), self._values)
        return not (has_same_values and _are_same(self._list_attributes(), self._attributes))

    def restore(self) -> None:
        target = self.target
        if self._has_attributes:
            for name in [*chain(*objects.attributes_and_slots(target))]:
                object.__delattr__(target, name)
            for name, value in _pair_up(self._attributes):
                object.__setattr__(target, name, value)
        if self._array is not None:
            target[slice(None) if type(target) in _BUFFERS else ...] = self._array
        elif self._base is dict:
            # An OrderedDict must update its own structures. A user's methods are bypassed.
            base: Any = OrderedDict if isinstance(target, OrderedDict) else dict
            base.clear(target)
            for key, value in _pair_up(self._values):
                base.__setitem__(target, key, value)
        elif self._base is not None:
            self._base.clear(target)
            (set.update if self._base is set else self._base.extend)(target, self._values)

    def estimate_cost(self) -> int:
        """Return the cost of a comparison, in values."""
        array_cost = 0 if self._array is None else sys.getsizeof(self._array) // 64
        return OBJECT_COST + array_cost + len(self._attributes) + len(self._values)

    def _list_attributes(self) -> list[Any]:
        if not self._has_attributes:
            return []
        attributes, slots = objects.attributes_and_slots(self.target)
        kind: Any = type(self.target)
        entries = (entry for entry in (attributes | slots).items() if not _is_memo(kind, entry[0]))
        return [*chain.from_iterable(entries)]

    def _list_values(self) -> list[Any]:
        if self._base is dict:
            kind: Any = OrderedDict if isinstance(self.target, OrderedDict) else dict
            return [*chain.from_iterable(kind.items(self.target))]
        return [] if self._base is None else [*self._base.__iter__(self.target)]


def fold_and_restore(function: Callable[[Any, Any], Any], item: Any, values: Iterator[Any]) -> Any:
    """Fold values into an item. If one of its parts changes, continue with a copy of that part."""
    parts = ItemParts(item)
    snapshots = [*map(_Snapshot, parts.copyable.values())]
    total = item
    # An object whose changes cannot be seen is copied in advance.
    if hidden := [id(snapshot.target) for snapshot in snapshots if not snapshot.is_complete]:
        total = parts.copy(hidden)
    interval = 1 + sum(snapshot.estimate_cost() for snapshot in snapshots) // VALUES_PER_CALL
    for number, value in enumerate(values):
        total = function(total, value)
        if number % interval:
            continue
        changed = _find_changed(snapshots)
        # Most functions that change nothing return a new total, which needs no further checks.
        if changed or not number:
            total = _detach(total, changed, snapshots)
        if not snapshots:
            return reduce(function, values, total)
    changed = _find_changed(snapshots)
    return _detach(total, changed, snapshots) if changed else total


def _find_changed(snapshots: list[_Snapshot]) -> dict[int, _Snapshot]:
    return {id(snapshot.target): snapshot for snapshot in snapshots if snapshot.has_changed()}


def _detach(total: Any, changed: dict[int, _Snapshot], snapshots: list[_Snapshot]) -> Any:
    """Return a total with its own copies of the changed objects, and restore the originals.

    The snapshots that are no longer needed are removed from the list.
    """
    parts = ItemParts(total)
    # An object keeps a change that was not made through the total, as with functools.reduce.
    if in_total := changed.keys() & parts.copyable.keys():
        total = parts.copy(in_total)
        parts = ItemParts(total)
    for key in in_total:
        if not parts.contains(key):
            changed[key].restore()
    unchanged = parts.copyable.keys() - changed.keys()
    snapshots[:] = [snapshot for snapshot in snapshots if id(snapshot.target) in unchanged]
    return total


@lru_cache(maxsize=1024)
def _is_memo(kind: type, name: str) -> bool:
    return type(getattr_static(kind, name, None)) is cached_property


def _are_same(values: list[Any], others: list[Any]) -> bool:
    return len(values) == len(others) and all(map(is_, values, others))


def _pair_up(values: list[Any]) -> Iterator[tuple[Any, Any]]:
    return zip(values[::2], values[1::2], strict=True)


def _is_writable_array(value: Any) -> bool:
    is_array = type(value) is getattr(sys.modules.get("numpy"), "ndarray", None)
    return type(value) in _BUFFERS or (is_array and value.flags.writeable)


def _read_bytes(values: Any) -> bytes:
    return bytes(values) if type(values) in _BUFFERS else values.tobytes()
