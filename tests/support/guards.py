"""Dicts, sets, queues and methods that assert that a lock is held whenever they are used."""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Any

CONTAINER_METHODS = (
    *("get", "pop", "items", "values", "setdefault", "popitem", "update", "clear"),
    *("__getitem__", "__setitem__", "__delitem__", "__contains__", "__iter__"),
)


def guarded(kind: type, *names: str) -> Any:
    """Return a subclass of ``kind`` whose named methods assert that ``self.lock`` is held."""

    def checked(name: str) -> Any:
        plain = getattr(kind, name)

        def call(self: Any, *given: Any, **settings: Any) -> Any:
            assert self.lock.locked(), f"{kind.__name__}.{name} without the lock"
            return plain(self, *given, **settings)

        return call

    return type(f"Guarded{kind.__name__}", (kind,), {name: checked(name) for name in names})


GUARDED = {
    dict: guarded(dict, *CONTAINER_METHODS),
    OrderedDict: guarded(OrderedDict, *CONTAINER_METHODS),
    set: guarded(set, "add", "discard", "clear", "__contains__", "__iter__"),
    deque: guarded(deque, "append", "popleft", "clear"),
}


def guard(owner: Any, lock: Any, *names: str) -> None:
    """Replace the owner's named containers with copies that assert that ``lock`` is held."""
    for name in names:
        plain = getattr(owner, name)
        made = GUARDED[type(plain)](plain)
        made.lock = lock
        setattr(owner, name, made)


def guard_calls(owner: Any, lock: Any, *names: str) -> None:
    """Wrap the owner's named methods to assert that ``lock`` is held."""

    def checked(name: str) -> Any:
        plain = getattr(owner, name)

        def call(*given: Any, **settings: Any) -> Any:
            assert lock.locked(), f"{name} without the lock"
            return plain(*given, **settings)

        return call

    for name in names:
        setattr(owner, name, checked(name))
