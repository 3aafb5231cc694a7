"""Preserves the identity of sentinels, such as ``DELETED = object()``, across a job's processes.

The code calls these objects *markers*. A marker is pickled with a token, and each process has one
object per token. Every plain ``object()`` is a marker. An instance of a user's class is a marker if
it has been registered and its attributes are immutable. If the class compares by identity, a small
amount of mutable built-in data is allowed too.

The client registers the instances that it sends with the functions. If an unpickled instance has
different attributes from the registered one, it becomes a separate copy, so no change is lost.
"""

from __future__ import annotations

import importlib
import os
import sys
import types
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

from map_reduce.pickling import aliases, objects, ownership
from map_reduce.pickling.objects import SplitState

ATOMS = frozenset((int, float, complex, str, bytes, bool, type(None)))
"""Types whose values are immutable and contain no other objects."""

INSTANCES_MAX = 1000
"""Maximum number of instances per class to register as markers. The rest are ordinary data."""

PARTS_MAX = 100
"""Maximum number of objects in the attributes of a marker that contains lists, dicts or sets."""

_objects: dict[str, Any] = {}
TOKENS: dict[int, str] = {}
"""Maps the ``id`` of each registered marker to its token."""


def get_token(value: Any) -> str | None:
    """Return the token of a registered marker, or None for any other object."""
    return TOKENS.get(id(value))


def find(token: str) -> Any:
    """Return the marker registered under ``token`` in this process, or None."""
    return _objects.get(token)


def register(value: Any, token: str | None = None) -> str:
    """Register a marker for the lifetime of this process, and return its token."""
    token = TOKENS.setdefault(id(value), token or os.urandom(12).hex())
    _objects.setdefault(token, value)
    return token


def is_marker(value: Any) -> bool:
    """Return whether an object qualifies as a marker (a sentinel whose identity is preserved)."""
    kind: Any = type(value)
    if kind is object or not is_marker_class(kind):
        return kind is object
    state = _get_state(value)
    return _is_immutable(state) or (kind.__eq__ is object.__eq__ and _is_small_data(state))


def has_containers(value: Any) -> bool:
    """Return whether an object is a marker with a list, dict or set among its attributes."""
    return type(value) is not object and is_marker(value) and not _is_immutable(_get_state(value))


@lru_cache(maxsize=1024)
def is_marker_class(kind: Any) -> bool:
    """Return whether a class is user-defined, and its instances have no state but attributes."""
    bases = [base for base in kind.__mro__[:-1] if base.__module__ not in ("abc", "typing")]
    return (
        kind in bases
        and all(ownership.is_user_module(sys.modules.get(base.__module__)) for base in bases)
        and objects.builtin_base(kind) is object
        and objects.has_default_pickling(kind)
        and not hasattr(kind, "__del__")
    )


class MarkerRegistrar:
    """Registers the markers that compare by identity among the objects of a job's functions."""

    def __init__(self) -> None:
        self._counts: dict[type, int] = {}

    def register_if_marker(self, value: Any) -> None:
        """Register an object as a marker if it qualifies and compares by identity."""
        kind: Any = type(value)
        if is_marker_class(kind) and (count := self._counts.get(kind, 0)) < INSTANCES_MAX:
            self._counts[kind] = count + 1
            if kind.__eq__ is object.__eq__ and is_marker(value):
                register(value)


def register_members(module: types.ModuleType) -> None:
    """Register the markers among the attributes of a module and of its classes."""
    for _, value in iter_members(module):
        if type(value) is not object and is_marker(value):
            register(value)


def register_by_name(module: types.ModuleType) -> None:
    """Register the markers of a module that only workers import, using their names as tokens."""
    for name, value in iter_members(module):
        if is_marker(value):
            register(value, f"{module.__name__}:{name}")


def iter_members(module: types.ModuleType) -> Iterator[tuple[str, Any]]:
    """Yield (name, value) for each attribute of a module and of the classes that it defines."""
    for name, value in [*vars(module).items()]:
        yield name, value
        if issubclass(type(value), type) and value.__module__ == module.__name__:
            yield from ((f"{name}.{inner}", member) for inner, member in [*vars(value).items()])


def reduce_marker(value: Any) -> Any:
    """Reduce a marker to its token. Return NotImplemented for an ordinary instance."""
    if type(value) is object:
        return load_object, (register(value),)
    token = TOKENS.get(id(value))
    if token is None or not is_marker(value):
        return NotImplemented
    _, arguments, state, *_ = objects.reduce_object(value)
    return load_instance, (token, arguments, state)


def load_object(token: str) -> Any:
    """Return this process's ``object()`` marker for a token, creating it if necessary."""
    token = aliases.resolve(token)
    marker = _find_or_import(token)
    if marker is None:
        register(object(), token)
    return _objects[token]


def load_instance(token: str, arguments: tuple[Any, ...], state: Any) -> Any:
    """Return this process's marker instance for a token, or a copy if the attributes differ."""
    token = aliases.resolve(token)
    marker = _find_or_import(token)
    if type(marker) is arguments[1] and has_state(marker, state):
        return marker
    instance = objects.make_object(*arguments)
    objects.fill_object(instance, state)
    if marker is None:
        register(instance, token)
    return instance


def has_state(marker: Any, state: SplitState) -> bool:
    """Return whether a marker has exactly these attributes and slots."""
    return _is_same(_get_state(marker), _flatten(state))


def _find_or_import(token: str) -> Any:
    module, _, name = token.partition(":")
    if name and token not in _objects:
        register_by_name(importlib.import_module(module))
    return _objects.get(token)


def _get_state(value: Any) -> tuple[Any, ...]:
    return _flatten(objects.attributes_and_slots(value))


def _flatten(state: SplitState) -> tuple[Any, ...]:
    return (*state[0].items(), *state[1].items())


def _is_small_data(state: tuple[Any, ...]) -> bool:
    parts = [value for _, value in state]
    # This is a breadth-first search: the loop appends to the list that it iterates over.
    for part in parts:
        kind = type(part)
        if kind in (tuple, list, dict, set, frozenset) and len(parts) + len(part) <= PARTS_MAX:
            parts += [*part, *part.values()] if kind is dict else part
        elif kind not in ATOMS:
            return False
    return True


def _is_same(first: Any, second: Any) -> bool:
    """Compare built-in data strictly, including the types of elements and the order of dicts."""
    kind = type(first)
    if kind is not type(second):
        return False
    if kind is dict:
        return _is_same([*first.items()], [*second.items()])
    if kind in (set, frozenset):
        return sorted(map(repr, first)) == sorted(map(repr, second))
    if kind in (tuple, list):
        return len(first) == len(second) and all(map(_is_same, first, second))
    return repr(first) == repr(second)


def _is_immutable(value: Any) -> bool:
    return type(value) in ATOMS or (type(value) is tuple and all(map(_is_immutable, value)))
