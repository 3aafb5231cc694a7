"""Records one object of a fold's first item, to find and undo its changes."""

from __future__ import annotations

import copy
import sys
from array import array
from collections import Counter, OrderedDict, deque
from itertools import chain
from operator import is_
from typing import Any

from map_reduce.execution.operations.outlines import has_plain_attributes
from map_reduce.execution.pipeline.item_parts import is_numpy_array
from map_reduce.pickling import objects

OBJECT_COST = 20
"""Cost of comparing an object, in addition to its values."""

_CONTAINERS = (dict, list, set, deque)
_BUFFERS = (array, bytearray)


class PartSnapshot:
    """The direct contents of an object: its attributes, and a container's or an array's values.

    Args:
        is_item: whether the object is the first item itself.
        is_in_next_item: whether the second item has the same object.
    """

    def __init__(self, target: Any, *, is_item: bool, is_in_next_item: bool) -> None:
        self.target = target
        self._is_item = is_item
        self._is_in_next_item = is_in_next_item
        kind: Any = type(target)
        self._base: Any = next((one for one in _CONTAINERS if issubclass(kind, one)), None)
        self._state = objects.attributes_and_slots(target) if has_plain_attributes(kind) else None
        self._attributes = self._read_attributes()
        self._array: Any = copy.copy(target) if _is_writable_array(target) else None
        self._values = self._list_values()

    def has_changed(self) -> bool:
        if self._array is not None:
            return _read_bytes(self._array) != _read_bytes(self.target)
        if not _are_same(self._list_values(), self._values):
            return True
        return not _are_same([*self._read_attributes().values()], [*self._attributes.values()])

    def has_accumulated(self) -> bool:
        """Return whether the object has changed, except by a sort, new keys or a replaced None."""
        # A Counter gains keys only by counting.
        if self._base is dict and type(self.target) is not Counter:
            values = self._list_values()
            pairs = zip(self._values, values, strict=False)
            if len(values) < len(self._values) or any(
                before is not None and after is not before for before, after in pairs
            ):
                return True
        elif self._base is list:
            return sorted(map(id, self._list_values())) != sorted(map(id, self._values))
        elif self._base is not None or self._array is not None:
            return self.has_changed()
        current = self._read_attributes()
        earlier = self._attributes.items()
        return any(value is not None and current.get(name) is not value for name, value in earlier)

    def can_undo_change(self) -> bool:
        """Return whether the change can be undone without affecting a correct result."""
        if is_numpy_array(type(before := self._array)):
            return bool(before.shape == self.target.shape and before.dtype == self.target.dtype)
        # The function can expect both of its arguments to show a lookup's new key, or a sort.
        if self._is_in_next_item and not self.has_accumulated():
            return False
        return not self._is_first_filled()

    def record_new_values(self) -> None:
        """Record a dict's values that were missing or None, so that later changes are noticed."""
        if self._base is dict and not self.has_accumulated():
            self._values = self._list_values()

    def restore(self) -> None:
        """Undo the changes. No attribute may have been added."""
        target = self.target
        if self._array is not None:
            target[slice(None) if type(target) in _BUFFERS else ...] = self._array
        elif self._base is dict:
            target.clear()
            for key, value in zip(self._values[::2], self._values[1::2], strict=True):
                target[key] = value
        elif self._base is not None:
            target.clear()
            (target.update if self._base is set else target.extend)(self._values)
        elif self._state is not None:
            objects.fill_object(target, self._state)

    def estimate_cost(self) -> int:
        """Return the cost of a comparison, in values."""
        array_cost = 0 if self._array is None else sys.getsizeof(self._array) // 64
        return OBJECT_COST + array_cost + len(self._attributes) + len(self._values)

    def _is_first_filled(self) -> bool:
        """Return whether a change looks like a lazy load.

        That is a change of an empty container within an item, or of a missing or None attribute.
        """
        if self._base is not None:
            return not (self._is_item or self._values)
        current = self._read_attributes()
        filled = (name for name, value in current.items() if value is not None)
        return len(current) > len(self._attributes) or any(
            self._attributes.get(name) is None for name in filled
        )

    def _read_attributes(self) -> dict[str, Any]:
        if self._state is None:
            return {}
        attributes, slots = objects.attributes_and_slots(self.target)
        return attributes | slots

    def _list_values(self) -> list[Any]:
        if self._base is dict:
            # An OrderedDict has its own order.
            kind: Any = OrderedDict if isinstance(self.target, OrderedDict) else dict
            return [*chain.from_iterable(kind.items(self.target))]
        return [] if self._base is None else [*self._base.__iter__(self.target)]


def _are_same(values: list[Any], others: list[Any]) -> bool:
    return len(values) == len(others) and all(map(is_, values, others))


def _is_writable_array(value: Any) -> bool:
    if is_numpy_array(type(value)):
        return bool(value.flags.writeable and not value.dtype.hasobject)
    return type(value) in _BUFFERS


def _read_bytes(values: Any) -> bytes:
    return bytes(values) if type(values) in _BUFFERS else values.tobytes()
