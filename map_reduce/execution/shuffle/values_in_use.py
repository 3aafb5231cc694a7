"""Finds the values that user code can still change, because it holds a reference to them.

In a sequential run, reduce receives the very object that map emitted, so it sees later changes::

    pages = []
    yield session, pages
    pages.append(page)          # reduce sees this page

A value that was pickled or combined is a copy, and would miss such a change. Before a task copies
values, it therefore determines which of them are *in use*. A value is in use if it contains a
mutable object that is referenced from outside the values.

We use the same method as Python's garbage collector: traverse the values, and count the references
among their objects. An object with a higher reference count must be referenced from outside. That
object is in use, and so is everything that it refers to.

False positives are possible, for example if the reference is a local variable that is never read
again. They only delay the copy.
"""

from __future__ import annotations

import gc
import sys
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from datetime import tzinfo
from enum import Enum
from functools import lru_cache
from itertools import compress, islice
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from map_reduce.util.native import kinds_of

CHUNK_VALUES = 1 << 12
"""Number of values to traverse at a time. This limits the memory that the traversal needs."""

SEARCH_VALUES = 1 << 6
"""Number of values per search batch. Only batches with a match are searched value by value."""

_HAS_REFERENCES = 1 << 14  # Py_TPFLAGS_HAVE_GC
_CONSTANTS = (type, Enum, tzinfo, FunctionType, BuiltinFunctionType, ModuleType)
_IMMUTABLE_CONTAINERS = frozenset((tuple, frozenset))

Objects = dict[int, Any]
"""A mapping from ``id(obj)`` to the object."""


def has_mutable_values(values: Collection[Any]) -> bool:
    """Return whether any of the values is mutable, or contains something mutable."""
    while kinds := {kind for kind in kinds_of(values) if not is_constant(kind)}:
        if not all(map(_is_immutable_container, kinds)):
            return True
        values = gc.get_referents(*_without_constants(values))
    return False


def objects_in_use(values: Iterable[Any]) -> Objects:
    """Return the mutable objects within the values that are also reachable from outside.

    Args:
        values: must yield each value once for every reference that the caller holds to it.
    """
    return find_mutable_objects(find_externally_referenced(values))


def find_mutable_objects(roots: list[Any]) -> Objects:
    """Return all mutable objects within some values."""
    return {
        id(item): item
        for level in _iter_graph_levels(roots)
        for item in level
        if not _is_immutable_container(type(item))  # type: ignore[arg-type]  # it is hashable
    }


def find_externally_referenced(values: Iterable[Any]) -> list[Any]:
    """Return the objects within the values that are directly referenced from outside.

    Objects that are reachable only through these are omitted. See :func:`objects_in_use` for the
    requirements on ``values``.
    """
    shared, references = _shared_objects(iter(values))
    candidates = list(shared.values())
    shared.clear()
    counts = _reference_counts(candidates)
    return [
        item
        for item, count in zip(candidates, counts, strict=True)
        if count - _OWN_REFERENCES > references[id(item)]
    ]


def find_indices_containing(objects: Objects, values: list[Any]) -> list[int]:
    """Return the indices of the values that are, or contain, one of ``objects``."""
    return [*iter_indices_containing(objects, values)]


def iter_indices_containing(objects: Objects, values: list[Any]) -> Iterator[int]:
    """Like :func:`find_indices_containing`, but search only as far as the caller reads."""
    for first in range(0, len(values) if objects else 0, SEARCH_VALUES):
        chunk = values[first : first + SEARCH_VALUES]
        if _contains(chunk, objects):
            for position, value in enumerate(chunk, first):
                if id(value) in objects or _contains([value], objects):
                    yield position


def has_repeated_objects(values: list[Any]) -> bool:
    """Return whether a mutable object occurs more than once in the values."""
    shared, references = _shared_objects(iter(values))
    return has_mutable_values([item for key, item in shared.items() if references[key] > 1])


def _shared_objects(values: Iterator[Any]) -> tuple[Objects, Counter[int]]:
    """Return the objects with several references, and the counts of their internal references."""
    shared: Objects = {}
    references: Counter[int] = Counter()
    while level := list(islice(values, CHUNK_VALUES)):
        while level := _without_constants(level):
            counts = _reference_counts(level)
            if max(counts) > _OWN_REFERENCES + 1:
                level = _collect_unvisited(level, counts, shared, references)
            level = gc.get_referents(*level)
    return shared, references


def _collect_unvisited(
    level: list[Any], counts: list[int], shared: Objects, references: Counter[int]
) -> list[Any]:
    """Count the references to shared objects, and return the objects not visited before."""
    new = []
    for item, count in zip(level, counts, strict=True):
        if count > _OWN_REFERENCES + 1:
            references[id(item)] += 1
            if id(item) in shared:
                continue
            shared[id(item)] = item
        new.append(item)
    return new


def _contains(values: list[Any], objects: Objects) -> bool:
    return any(
        not objects.keys().isdisjoint(map(id, level)) for level in _iter_graph_levels(values)
    )


def _iter_graph_levels(level: list[Any]) -> Iterator[list[Any]]:
    """Traverse the object graph breadth first, and yield each level's unvisited objects."""
    seen: set[int] = set()
    while new := {id(item): item for item in _without_constants(level) if id(item) not in seen}:
        seen.update(new)
        yield list(new.values())
        level = gc.get_referents(*new.values())


def _without_constants(values: Collection[Any]) -> list[Any]:
    kinds = kinds_of(values)
    wanted = {kind for kind in kinds if not is_constant(kind)}
    if len(wanted) in (0, len(kinds)):
        return list(values) if wanted else []
    return list(compress(values, map(wanted.__contains__, map(type, values))))


@lru_cache(maxsize=1024)
def is_constant(kind: Any) -> bool:
    """Return whether the type's instances are immutable, like numbers, or are pickled by name."""
    is_scalar = not kind.__flags__ & _HAS_REFERENCES and kind.__hash__ is not None
    # In newer Python versions, a Decimal references its class, so it does not count as a scalar.
    is_decimal = (kind.__module__, kind.__qualname__) == ("decimal", "Decimal")
    return is_scalar or is_decimal or issubclass(kind, _CONSTANTS)


@lru_cache(maxsize=1024)
def _is_immutable_container(kind: Any) -> bool:
    is_named_tuple = issubclass(kind, tuple) and not kind.__dictoffset__
    return kind in _IMMUTABLE_CONTAINERS or is_named_tuple


def _reference_counts(objects: list[Any]) -> list[int]:
    return list(map(sys.getrefcount, objects))


[_OWN_REFERENCES] = _reference_counts([[]])
"""Number of references that ``_reference_counts`` and its argument add to each count."""
