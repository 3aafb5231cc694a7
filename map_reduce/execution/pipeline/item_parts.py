"""Selects the objects in an item that a fold may replace with copies (``restorable_item.py``).

A fold *watches* the item's containers, arrays and instances of the user's classes. It may copy only
those for which the result cannot differ from the original. All others are *pinned*, and so is
everything that they refer to:

- the keys of dicts and the members of sets, which later items can have too;
- instances other than the item itself, which can be markers or load their data lazily;
- subclasses of containers, and instances with a finalizer or a hook that affects copying;
- objects of installed packages, bound methods and closures, which would keep the originals;
- arrays that share their memory with another part of the item;
- large objects, which are usually lookup tables that all items refer to.
"""

from __future__ import annotations

import copy
import gc
import sys
import weakref
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterable
from enum import Enum
from itertools import chain, islice
from types import FunctionType, ModuleType, NoneType, SimpleNamespace
from typing import Any

from map_reduce.execution.operations.outlines import has_plain_attributes
from map_reduce.pickling.objects import attributes_and_slots, has_default_pickling

REFERENCES_MAX = 10_000
"""Number of references within an item above which all its objects are pinned. Scalars are free."""

PART_BYTES_MAX = 256 << 10
"""Size from which an object within an item is pinned. The item itself can have any size."""

_SCALARS = frozenset((NoneType, bool, int, float, str, bytes))
_HOOKS = ("__deepcopy__", "__del__", "__getattr__", "__getattribute__", "__new__")
_SEQUENCES = (list, tuple, deque)
_BUFFERS = (array, bytearray)
_PLAIN_CONTAINERS = (Counter, OrderedDict, defaultdict, dict, set, *_SEQUENCES, *_BUFFERS)


class ItemParts:
    """The objects within an item.

    Attributes:
        watched: the objects in which a function can accumulate values, by id.
        copyable: the ids of the watched objects that are not pinned.
    """

    def __init__(self, item: Any) -> None:
        self._item = item
        self._references = 0
        self.watched: dict[int, Any] = {}
        self._pinned: dict[int, Any] = {}
        self._parents: defaultdict[int, list[int]] = defaultdict(list)
        self._pin(self._find_watched())
        self._pin_overlapping_arrays()
        self.copyable = set() if self._is_too_large else self.watched.keys() - self._pinned.keys()

    def copy(self, changed: Collection[int]) -> Any:
        """Return the item with copies of the ``changed`` objects, and of those that contain them.

        If that fails, return the item itself.
        """
        affected = self._find_holders(changed)
        kept = self.watched | self._pinned
        return try_deep_copy(self._item, {key: kept[key] for key in kept.keys() - affected})

    @property
    def _is_too_large(self) -> bool:
        return self._references > REFERENCES_MAX

    def _find_watched(self) -> list[Any]:
        """Record the watched objects, and return those objects that are pinned in themselves."""
        pinned = []
        reached = [self._item]
        # This is a breadth-first search: the loop appends to the list that it iterates over.
        for part in reached:
            if id(part) in self.watched or self._is_too_large:
                continue
            is_item = part is self._item
            if not (_is_data(type(part)) and (is_item or _measure(part) < PART_BYTES_MAX)):
                pinned.append(part)
                continue
            self.watched[id(part)] = part
            if not _has_exact_copy(part) or (_is_instance(type(part)) and not is_item):
                pinned.append(part)
            pinned += self._follow(_list_keys(part))
            for member in self._follow(_list_values(part)):
                self._parents[id(member)].append(id(part))
                reached.append(member)
        return pinned

    def _pin(self, reached: list[Any]) -> None:
        """Pin some objects, and everything that they refer to."""
        # This is a breadth-first search too.
        for part in reached:
            if id(part) not in self._pinned and not self._is_too_large:
                self._pinned[id(part)] = part
                reached += self._follow(_list_references(part))

    def _follow(self, values: Iterable[Any]) -> list[Any]:
        """Return the values other than scalars, and count them towards the limit."""
        objects = (value for value in values if type(value) not in _SCALARS)
        followed = [*islice(objects, REFERENCES_MAX + 1)]
        self._references += len(followed)
        return followed

    def _pin_overlapping_arrays(self) -> None:
        by_owner = defaultdict(list)
        for part in (self.watched | self._pinned).values():
            is_view = is_numpy_array(type(part)) and part.base is not None
            by_owner[id(part.base if is_view else part)].append(part)
        for parts in by_owner.values():
            if len(parts) > 1:
                self._pin(parts)

    def _find_holders(self, ids: Collection[int]) -> set[int]:
        """Return the ids of some objects, and of all objects that can reach them."""
        parents = dict(self._parents)
        found = [*ids]
        for key in found:
            found += parents.pop(key, ())
        return {*found}


def try_deep_copy(item: Any, kept: dict[int, Any]) -> Any:
    """Return a copy that shares the ``kept`` objects, or the item itself if copying fails."""
    try:
        return copy.deepcopy(item, kept)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  a user's class can raise anything
        return item


def is_numpy_array(kind: type) -> bool:
    return kind is getattr(sys.modules.get("numpy"), "ndarray", None)


def _is_data(kind: Any) -> bool:
    return _is_instance(kind) or issubclass(kind, _PLAIN_CONTAINERS) or is_numpy_array(kind)


def _is_instance(kind: Any) -> bool:
    return has_plain_attributes(kind) and not issubclass(kind, (Enum, *_PLAIN_CONTAINERS))


def _has_exact_copy(part: Any) -> bool:
    """Return whether ``deepcopy`` reproduces an object, and the original can then be discarded."""
    kind: Any = type(part)
    if weakref.getweakrefcount(part):
        return False
    if is_numpy_array(kind):
        return not part.dtype.hasobject
    if issubclass(kind, _PLAIN_CONTAINERS):
        is_named_tuple = kind.__base__ is tuple and hasattr(kind, "_fields")
        return (kind in _PLAIN_CONTAINERS or is_named_tuple) and not any(attributes_and_slots(part))
    if kind is SimpleNamespace:
        return True
    has_hook = any(getattr(kind, name, None) is not getattr(object, name, None) for name in _HOOKS)
    is_plain = all(map(has_plain_attributes, (one for one in kind.__mro__ if one.__dictoffset__)))
    return is_plain and has_default_pickling(kind) and not has_hook


def _list_keys(part: Any) -> list[Any]:
    """Return the members of a container that a function does not accumulate in."""
    if issubclass(type(part), set):
        return [*set.__iter__(part)]
    if not issubclass(type(part), dict):
        return []
    return [*dict.keys(part), part.default_factory if type(part) is defaultdict else None]


def _list_values(part: Any) -> list[Any]:
    """Return an object's attributes, and its members other than keys."""
    kind: Any = type(part)
    values: list[Any] = []
    if issubclass(kind, dict):
        values += dict.values(part)
    for base in _SEQUENCES:
        if issubclass(kind, base):
            values += base.__iter__(part)
    if has_plain_attributes(kind):
        attributes, slots = attributes_and_slots(part)
        values += (*attributes.values(), *slots.values())
    return values


def _list_references(part: Any) -> Iterable[Any]:
    """Return the objects that an object refers to, except through classes and globals."""
    if issubclass(type(part), type | ModuleType | Enum):
        return []
    if type(part) is FunctionType:
        return [part.__closure__, part.__defaults__, part.__kwdefaults__]
    # The garbage collector does not see the objects in an array, or in a data frame's arrays.
    if is_numpy_array(type(part)) and part.dtype.kind == "O":
        return chain([part.base], part.flat)
    return gc.get_referents(part)


def _measure(part: Any) -> int:
    """Return the size of an object without its members."""
    return int(part.nbytes) if is_numpy_array(type(part)) else sys.getsizeof(part)
