"""Decides whether the next step could tell a result from the copy that the cache would give it.

A pickle loses an object's identity, what it shares with other objects, and whatever its class
chooses to omit. So a result must consist of known types, and nothing else may refer to its mutable
parts.
"""

from __future__ import annotations

import gc
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from types import FunctionType, GeneratorType
from typing import Any

from map_reduce.execution.shuffle.values_in_use import has_mutable_values, is_constant

_VALUE_MODULES = ("pathlib", "uuid", "fractions", "re", "ipaddress")
"""Modules whose objects do not change, and compare by value."""

_CONTAINER_MODULES = ("builtins", "collections", "types", "array", "msgspec", "pydantic")
"""Modules whose ways of pickling keep everything that an object refers to."""

_DATA_PACKAGES = ("numpy", "pandas", "polars", "pyarrow", "scipy", "torch")
"""Packages whose objects are pickled completely, and share only internal parts."""

_PICKLING_METHODS = frozenset(("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"))


def is_like_its_copy(held: list[Any], dropped: Sequence[Any] = ()) -> bool:
    """Return whether a copy can replace a result.

    Args:
        held: a list with the caller's only reference to the result.
        dropped: the arguments, if no later step gets them. The result can have their plain parts.
    """
    if (shared := _find_shared(held)) is None or not all(map(_compares_by_value, shared)):
        return False
    return not shared or {*map(id, shared)} <= _Parts(dropped).objects.keys()


def is_yielded_like_its_copy(held: list[Any], generator: object) -> bool:
    """Like :func:`is_like_its_copy`, for an item that a generator can still have in a list."""
    own = gc.get_referents(getattr(generator, "gi_frame", None), generator)
    variables = {*map(id, own)} if type(generator) is GeneratorType else set()
    del own
    shared = _find_shared(held, variables)
    return shared is not None and all(map(_compares_by_value, shared))


def _find_shared(held: list[Any], variables: Iterable[int] = ()) -> list[Any] | None:
    """Return the mutable parts that others refer to, or None if a pickle can lose more.

    Args:
        variables: the ids of the objects that have one more reference, which does not count.
    """
    parts = _Parts(held)
    if parts.has_unknown_type or parts.has_overlapping_views():
        return None
    parts.references.update(variables)
    shared = [
        parts.objects[key]
        for key, count in _count_references(parts.objects)
        if count - _OWN_REFERENCES > parts.references[key]
    ]
    mutable = [one for one in shared if has_mutable_values([one])]
    # Whoever has a container also has its contents.
    return [*_Parts(mutable).objects.values()]


class _Parts:
    """The objects in some values that have an identity, and the references among them, by id."""

    def __init__(self, values: Iterable[Any]) -> None:
        self.objects: dict[int, Any] = {}
        self.references: Counter[int] = Counter()
        self.has_unknown_type = False
        # The sizes of the views of each array.
        self._views: defaultdict[int, list[int]] = defaultdict(list)
        waiting = [values]
        while waiting:
            parts = waiting.pop()
            kinds = {kind for kind in {*map(type, parts)} if not _is_value(kind)}
            for part in [one for one in parts if type(one) in kinds] if kinds else ():
                self.references[id(part)] += 1
                if id(part) not in self.objects:
                    self.objects[id(part)] = part
                    waiting.append(self._list_parts(part))

    def has_overlapping_views(self) -> bool:
        """Return whether some arrays evidently share memory, which their copies would not."""
        return any(
            self.references[key] > len(sizes) or sum(sizes) > self.objects[key].nbytes
            for key, sizes in self._views.items()
        )

    def _list_parts(self, value: Any) -> Sequence[Any]:
        kind: Any = type(value)
        numpy = sys.modules.get("numpy")
        if numpy is not None and issubclass(kind, numpy.ndarray):
            if value.dtype.hasobject:
                self.has_unknown_type |= not all(map(_is_value, {*map(type, value.flat)}))
            if not isinstance(value.base, numpy.ndarray):
                return ()
            self._views[id(value.base)].append(value.nbytes)
            return [value.base]
        if _get_package(kind) in _DATA_PACKAGES:
            return ()
        if kind is FunctionType or not _is_pickled_completely(kind):
            self.has_unknown_type = True
            return ()
        return gc.get_referents(value)


def _count_references(objects: dict[int, Any]) -> list[tuple[int, int]]:
    return [*zip(objects, map(sys.getrefcount, objects.values()), strict=True)]


[(_, _OWN_REFERENCES)] = _count_references({0: []})


def _get_package(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def _compares_by_value(value: Any) -> bool:
    return type(value).__eq__ is not object.__eq__  # type: ignore[comparison-overlap]


@lru_cache(maxsize=1024)
def _is_value(kind: Any) -> bool:
    if _get_package(kind) in _VALUE_MODULES or kind.__name__ in ("Timestamp", "NaTType", "NAType"):
        return True
    return kind is not FunctionType and is_constant(kind)


@lru_cache(maxsize=1024)
def _is_pickled_completely(kind: Any) -> bool:
    """Return whether neither a class nor its bases choose what their pickles contain."""
    for base in kind.__mro__:
        methods = (vars(base)[name] for name in _PICKLING_METHODS & vars(base).keys())
        # Dataclasses and attrs generate such methods for classes with slots.
        if _get_package(base) not in _CONTAINER_MODULES and any(
            not str(getattr(method, "__module__", "")).startswith(("dataclasses", "attr."))
            for method in methods
        ):
            return False
    return True
