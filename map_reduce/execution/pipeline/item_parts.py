"""Selects the objects in an item that a fold may replace with copies (``restorable_item.py``).

A function accumulates in the item's containers, arrays and instances. All other objects keep their
identity, because a copy could change a correct result or take long:

- the keys of dicts and the members of sets, which later items can have too;
- the objects of installed packages, other than arrays and pandas objects;
- large objects, which are usually lookup tables that all items refer to.
"""

from __future__ import annotations

import copy
import sys
from array import array
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable
from enum import Enum
from types import NoneType
from typing import Any

from map_reduce.execution.operations.outlines import has_plain_attributes
from map_reduce.pickling.objects import attributes_and_slots

PARTS_MAX = 2000
"""Maximum number of an item's objects that can be copied."""

PART_BYTES_MAX = 256 << 10
"""Size from which an object within an item is not copied. The item itself can have any size."""

_SCALARS = frozenset((NoneType, bool, int, float, str, bytes))
_SEQUENCES = (list, tuple, deque)
_CONTAINERS = (dict, set, array, bytearray, *_SEQUENCES)
_LIBRARY_TYPES = (("numpy", "ndarray"), ("pandas", "Series"), ("pandas", "DataFrame"))


class ItemParts:
    """The objects within an item.

    Attributes:
        copyable: the objects that may be copied, by id.
    """

    def __init__(self, item: Any) -> None:
        self._item = item
        self.copyable: dict[int, Any] = {}
        self._kept: dict[int, Any] = {}
        self._parents: defaultdict[int, list[int]] = defaultdict(list)
        reached = [item]
        # This is a breadth-first search: the loop appends to the list that it iterates over.
        for part in reached:
            if id(part) in self.copyable or id(part) in self._kept:
                continue
            if not self._is_copyable(part):
                self._kept[id(part)] = part
                continue
            self.copyable[id(part)] = part
            if issubclass(type(part), dict | set):
                self._kept.update((id(key), key) for key in _without_scalars(part))
            for member in _without_scalars(_list_values(part)):
                self._parents[id(member)].append(id(part))
                reached.append(member)

    def contains(self, key: int) -> bool:
        """Return whether the object with this id was found."""
        return key in self.copyable or key in self._kept

    def copy(self, changed: Collection[int]) -> Any:
        """Return the item with copies of the ``changed`` objects, and of those that contain them.

        If that fails, return the item itself.
        """
        item = self._item
        affected = self._find_containers(changed)
        if type(item) in (Counter, dict, list, set) and affected == {id(item)}:
            return item.copy()
        unaffected = {key: part for key, part in self.copyable.items() if key not in affected}
        try:
            return copy.deepcopy(item, self._kept | unaffected)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001  a user's class can raise anything
            return item

    def _is_copyable(self, part: Any) -> bool:
        kind: Any = type(part)
        if issubclass(kind, Enum):
            return False
        if part is self._item:
            return has_plain_attributes(kind) or kind.__eq__ is not object.__eq__
        is_data = issubclass(kind, _CONTAINERS) or has_plain_attributes(kind) or _is_table(kind)
        return is_data and len(self.copyable) < PARTS_MAX and _measure(part) < PART_BYTES_MAX

    def _find_containers(self, ids: Collection[int]) -> set[int]:
        """Return the ids of some objects, and of all objects that contain one of them."""
        parents = dict(self._parents)
        found = [*ids]
        # This is a breadth-first search too.
        for key in found:
            found += parents.pop(key, ())
        return {*found}


def _list_values(part: Any) -> list[Any]:
    """Return an object's attributes, and its members other than keys."""
    kind: Any = type(part)
    values: list[Any] = []
    if issubclass(kind, dict):
        values += dict.values(part)
    elif issubclass(kind, _SEQUENCES):
        values += part
    if has_plain_attributes(kind):
        attributes, slots = attributes_and_slots(part)
        values += (*attributes.values(), *slots.values())
    return values


def _without_scalars(values: Iterable[Any]) -> list[Any]:
    return [value for value in values if type(value) not in _SCALARS]


def _is_table(kind: type) -> bool:
    return (kind.__module__.partition(".")[0], kind.__name__) in _LIBRARY_TYPES


def _measure(part: Any) -> int:
    """Return the size of an object without its members. A table counts 8 bytes per cell."""
    return 8 * int(part.size) if _is_table(type(part)) else sys.getsizeof(part)
