"""Lets a fold start from an item itself, and undoes what its function changes in the item.

A copy of the whole item would fail ``is``, and ``in`` for objects that compare by identity. So the
total gets a copy of an object only after the function has changed it. The original is then
restored. If an object cannot be copied exactly (``item_parts.py``), it keeps the change, as with
``functools.reduce``.
"""

from __future__ import annotations

import copy
import sys
from array import array
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from functools import reduce
from itertools import chain
from operator import is_
from typing import Any

from map_reduce.execution.operations.outlines import has_plain_attributes
from map_reduce.execution.pipeline.item_parts import ItemParts, is_numpy_array, try_deep_copy
from map_reduce.pickling import objects
from map_reduce.util.user_warnings import warn

VALUES_PER_CALL = 200
"""Number of values that are compared for each call, on average."""

OBJECT_COST = 20
"""Cost of comparing an object, in addition to its values."""

_SHARED_OBJECT = (
    "the function of reduce changed an object of type {} that several items share, so the result "
    "can be too large. Let the function return a new value, or give each item its own copy"
)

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
        self._attributes = self._read_attributes()
        self._values = self._list_values()

    def has_changed(self) -> bool:
        if self._array is not None:
            return _read_bytes(self._array) != _read_bytes(self.target)
        if not _are_same(self._list_values(), self._values):
            return True
        # An attribute that was missing or None usually caches a value, so it does not count.
        current = self._read_attributes()
        earlier = self._attributes.items()
        return any(value is not None and current.get(name) is not value for name, value in earlier)

    def restore(self) -> None:
        target = self.target
        if self._has_attributes:
            for name in self._read_attributes():
                object.__delattr__(target, name)
            for name, value in self._attributes.items():
                object.__setattr__(target, name, value)
        if self._array is not None:
            target[slice(None) if type(target) in _BUFFERS else ...] = self._array
        elif self._base is dict:
            # An OrderedDict must update its own structures.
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

    def _read_attributes(self) -> dict[str, Any]:
        if not self._has_attributes:
            return {}
        attributes, slots = objects.attributes_and_slots(self.target)
        return attributes | slots

    def _list_values(self) -> list[Any]:
        if self._base is dict:
            kind: Any = OrderedDict if isinstance(self.target, OrderedDict) else dict
            return [*chain.from_iterable(kind.items(self.target))]
        return [] if self._base is None else [*self._base.__iter__(self.target)]


class _ItemGuard:
    """Keeps the objects of a fold's first item unchanged."""

    def __init__(self, item: Any, sample: list[Any]) -> None:
        parts = ItemParts(item)
        self._shared = parts.watched.keys() & ItemParts(sample).watched.keys()
        guarded = parts.copyable | self._shared
        self.snapshots = [_Snapshot(part) for key, part in parts.watched.items() if key in guarded]

    def detach(self, total: Any, *, prunes: bool = False) -> Any:
        """Return a total with its own copies of the changed objects, and restore the originals.

        Args:
            prunes: whether to drop the snapshots of objects that have left the total, even if
                nothing has changed.
        """
        changed = {id(one.target): one for one in self.snapshots if one.has_changed()}
        if not (changed or prunes):
            return total
        parts = ItemParts(total)
        # An object keeps a change that was not made through the total.
        copied = changed.keys() & parts.copyable
        detached = parts.copy(copied) if copied else total
        for key, snapshot in changed.items():
            if key in copied and detached is not total:
                snapshot.restore()
            elif key in self._shared and key in parts.watched:
                warn(_SHARED_OBJECT.format(type(snapshot.target).__name__))
        unchanged = parts.watched.keys() - changed.keys()
        self.snapshots = [one for one in self.snapshots if id(one.target) in unchanged]
        return detached


def fold_and_restore(
    function: Callable[[Any, Any], Any], item: Any, values: Iterator[Any], sample: list[Any]
) -> Any:
    """Fold values into an item. If one of its parts changes, continue with a copy of that part.

    Args:
        sample: some of the values. A pinned object that changes causes a warning if they have it.
    """
    if _is_opaque_table(item):
        return reduce(function, values, try_deep_copy(item, {}))
    guard = _ItemGuard(item, sample)
    interval = 1 + sum(one.estimate_cost() for one in guard.snapshots) // VALUES_PER_CALL
    total = item
    for number, value in enumerate(values):
        total = function(total, value)
        if number % interval:
            continue
        # A function such as max soon returns another item, which needs no checks. Finding that out
        # is slower than a check, so it happens at doubling intervals.
        total = guard.detach(total, prunes=(number // interval).bit_count() <= 1)
        if not guard.snapshots:
            return reduce(function, values, total)
    return guard.detach(total)


def _is_opaque_table(item: Any) -> bool:
    """Return whether an item is a data frame, a tensor or the like, whose changes are invisible."""
    kind: Any = type(item)
    if is_numpy_array(kind) or has_plain_attributes(kind) or not hasattr(kind, "shape"):
        return False
    # A copy of Python objects would lose their identity.
    return getattr(getattr(item, "dtype", None), "hasobject", False) is not True


def _are_same(values: list[Any], others: list[Any]) -> bool:
    return len(values) == len(others) and all(map(is_, values, others))


def _pair_up(values: list[Any]) -> Iterator[tuple[Any, Any]]:
    return zip(values[::2], values[1::2], strict=True)


def _is_writable_array(value: Any) -> bool:
    return type(value) in _BUFFERS or (is_numpy_array(type(value)) and value.flags.writeable)


def _read_bytes(values: Any) -> bytes:
    return bytes(values) if type(values) in _BUFFERS else values.tobytes()
