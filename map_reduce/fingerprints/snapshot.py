"""Digests items with the state that their classes had before user code changed it.

An item's digest covers the globals and class attributes that its methods use. Calls can change
these, for example by opening a client or filling a memo. A snapshot records each value the first
time that it is read, and later walks get the recorded value in place of the current one. As long as
nothing has changed, the digests equal those of a plain ``ItemDigester``.
"""

from __future__ import annotations

import sys
import threading
from collections import ChainMap
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, TypeVar

from map_reduce.fingerprints.fingerprint import ITEMS_PART
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.fingerprints.values import FEW_ENTRIES, FirstSeen, digest_builtin
from map_reduce.fingerprints.walk import Walk
from map_reduce.pickling.ownership import THIS_LIBRARY, is_user_class

ENTRIES_MAX = 10_000
"""Larger containers are not recorded. This limits the time and memory that each worker spends."""

_CONTAINERS = (list, tuple, dict, set)

T = TypeVar("T")


class StateSnapshot:
    """The recorded state of everything that some functions and classes refer to.

    Args:
        parent: a snapshot whose values this one shares.

    Attributes:
        values: each recorded value with its owner, by the owner's ``id`` and a name.
        roots: the objects that were passed to :meth:`record`, by ``id``.
    """

    def __init__(self, parent: StateSnapshot | None = None) -> None:
        self.values: ChainMap[tuple[int, str], tuple[Any, Any]]
        self.values = parent.values.new_child() if parent else ChainMap()
        self.roots: dict[int, Any] = {}
        self._lock = threading.Lock()

    def record(self, roots: Iterable[Any]) -> None:
        """Record the state that these objects refer to. Values that are already recorded stay."""
        with self._lock:
            walk = _RecordingWalk(self)
            for root in roots:
                if id(root) not in self.roots:
                    self.roots[id(root)] = root
                    walk.add_part("", root)
            walk.run()


def find_classes(items: list[Any]) -> list[type]:
    """Return the classes that these items refer to directly."""
    walk = _RecordingWalk(StateSnapshot())
    walk.digest_first_part(ITEMS_PART, items)
    return [one for one in walk.definitions if issubclass(type(one), type)]


class SnapshotDigester(ItemDigester):
    """Digests items with a snapshot, to which it adds each class that it meets."""

    def __init__(self, snapshot: StateSnapshot) -> None:
        super().__init__(with_code=True)
        self.snapshot = snapshot

    def _make_walk(self) -> Walk:
        return _SnapshotWalk(self.snapshot)

    def _note_definitions(self, definitions: list[Any]) -> None:
        # Each item can have its own lambda or closure, and the snapshot would keep them all alive.
        self.snapshot.record(
            one
            for one in definitions
            if issubclass(type(one), type) or "<" not in getattr(one, "__qualname__", "")
        )


class _SnapshotWalk(Walk):
    """Reads recorded values where there are any, and current values elsewhere."""

    def __init__(self, snapshot: StateSnapshot) -> None:
        super().__init__(is_input=True)
        self._values = snapshot.values

    def read_state(self, owner: Any, name: str, read: Callable[[], T]) -> T:
        # An item's own contents must be current, even if a global refers to the same object.
        recorded = None if self.part == ITEMS_PART else self._values.get((id(owner), name))
        return read() if recorded is None else recorded[1]

    def _digest_contents(self, value: Any, place: FirstSeen | None) -> bytes:
        if type(value) in _CONTAINERS:
            value = self._read_container(value)
            if type(value) is bytes:
                return value
        return super()._digest_contents(value, place)

    def _read_container(self, container: Any) -> Any:
        """Return the container, its recorded copy, or its recorded digest."""
        return self.read_state(container, "entries", lambda: container)

    def _describe_reduced(self, value: Any) -> tuple[Any, ...]:
        described = self.read_state(value, "pickle", partial(super()._describe_reduced, value))
        # The package of an object that is pickled by name must count for a recorded value too.
        if type(described[1]) is str:
            self.note_name(*described[1:3])
        return described


class _RecordingWalk(_SnapshotWalk):
    """Adds the values that it reads to the snapshot. Its digests have no meaning."""

    def read_state(self, owner: Any, name: str, read: Callable[[], T]) -> T:
        if (id(owner), name) not in self._values:
            self._values[id(owner), name] = owner, read()
        value: T = self._values[id(owner), name][1]
        return value

    def identify(self, value: Any, place: FirstSeen | None) -> str:
        """Register no marker, because that would change how results are pickled."""
        return ""

    def _digest_contents(self, value: Any, place: FirstSeen | None) -> bytes:
        return b"" if _can_be_large(value) else super()._digest_contents(value, place)

    def _read_container(self, container: Any) -> Any:
        return self.read_state(container, "entries", partial(_freeze, container))


def _can_be_large(value: Any) -> bool:
    """Whether this is a long container or an installed package's object, such as a model."""
    kind = type(value)
    if kind in _CONTAINERS:
        return len(value) > ENTRIES_MAX
    package = str(kind.__module__).partition(".")[0]
    return not (
        package in sys.stdlib_module_names or package == THIS_LIBRARY or is_user_class(kind)
    )


def _freeze(container: Any) -> Any:
    """Return a shallow copy. For many entries of plain data, return the digest instead: a walk
    digests these in bulk, without looking up the nested containers in the snapshot."""
    digest = digest_builtin(container) if len(container) >= FEW_ENTRIES else None
    return digest or type(container)(container)
