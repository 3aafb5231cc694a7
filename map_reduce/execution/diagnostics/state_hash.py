"""Hashes the state in which a user's function can remember a repair, such as a new connection.

That state consists of the ``per_worker`` values, and of everything that the function can reach
through closures, containers, and the user's modules and classes. The objects of installed packages
are opaque, because a failed query changes a driver's internals too.

Unlike a fingerprint, the hash runs no user code, and is valid only within this process.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from types import FunctionType, ModuleType
from typing import Any

from map_reduce.pickling import PROCESS
from map_reduce.pickling.markers import ATOMS
from map_reduce.pickling.ownership import THIS_LIBRARY, is_user_class, is_user_module

OBJECTS_MAX = 20_000
"""Maximum number of references to follow, which takes about ten milliseconds."""

ITEMS_MAX = 1000
"""A longer container counts as data, and only its length is hashed."""

_CONTAINERS = (dict, list, tuple, set, frozenset, deque)

_TRANSPARENT_PACKAGES = frozenset(
    {"builtins", "collections", "functools", "itertools", "types", "queue", "_queue", "_thread"}
    | {THIS_LIBRARY}
)
"""Packages whose objects hold or wrap the user's objects."""


def hash_state(function: object) -> int | None:
    """Return a hash of the function's state, or None if a change could go unnoticed."""
    parts: list[int] = []
    seen: set[int] = set()
    found = [function, *PROCESS.list_values()]
    # The list grows during the loop. It also keeps the objects alive, so their ids are unique.
    for value in found:
        kind = type(value)
        parts.append(id(value))
        if type(kind) is type and kind in ATOMS:
            # A new number or string can get the address of the one that it replaces.
            parts.append(hash(value))
        elif id(value) not in seen:
            seen.add(id(value))
            # The position of a built-in iterator is not one of its references.
            if _is_transparent(kind) and hasattr(kind, "__next__"):
                return None
            length = _get_length(value)
            parts.append(length)
            if length <= ITEMS_MAX:
                found += _list_references(value)
            if len(found) > OBJECTS_MAX:
                return None
    return hash(tuple(parts))


def _is_transparent(kind: type) -> bool:
    return str(kind.__module__).partition(".")[0] in _TRANSPARENT_PACKAGES


def _get_length(value: Any) -> int:
    """Return the length of a standard container without calling a subclass's method, or 0."""
    return next((base.__len__(value) for base in _CONTAINERS if issubclass(type(value), base)), 0)


def _list_references(value: Any) -> list[object]:
    """Return the objects to which a value refers, unless it is opaque."""
    kind = type(value)
    if kind is FunctionType:
        # A library's decorator keeps the user's function in its closure.
        own = [value.__closure__, value.__defaults__, value.__kwdefaults__, value.__dict__]
        module = sys.modules.get(value.__globals__.get("__name__", ""))
        return [*own, value.__globals__] if module is None or is_user_module(module) else own
    # A subclass can be a lazy module, which is imported at the first access to an attribute.
    if kind is ModuleType:
        is_visible = is_user_module(value)
    elif issubclass(kind, type):
        is_visible = is_user_class(value)
    else:
        is_visible = _is_transparent(kind) or is_user_class(kind)
    return gc.get_referents(value) if is_visible else []
