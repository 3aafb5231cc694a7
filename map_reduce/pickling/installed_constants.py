"""Preserves the identity of installed packages' constants, such as the token types of Pygments.

A *constant* is an instance of an installed Python class whose attributes are immutable. It is a
global variable of the class's package, an attribute of the class, or an attribute of another
constant. Constants that refer to each other form a *family*, and any other constant is a family of
its own.

A name alone is not enough, because the script can have changed or replaced a constant. So a family
is pickled as a copy together with its names. The receiver uses its own objects if they all have the
copy's state, and otherwise the copy. It imports no module to find them.

``special_types.py`` has a rule for some globals that compare by identity, which takes precedence.
"""

from __future__ import annotations

import enum
import functools
import operator
import pickle
import sys
import types
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Generic

from map_reduce.pickling import objects
from map_reduce.pickling.introspection import get_static_attribute, is_compiled
from map_reduce.pickling.markers import ATOMS
from map_reduce.pickling.ownership import THIS_LIBRARY, is_user_class

Location = tuple[str, str]
"""A module's name and the name of its global. An empty module name stands for the class."""

_BASES = frozenset((object, str, bytes, int, float, tuple, Generic))
"""The base classes that can be compiled. ``Generic`` is compiled since Python 3.12."""

_COLLECTIONS = (list, set)

_EXCLUDED_PACKAGES = (THIS_LIBRARY, "uuid")
"""Packages whose instances are always copied. A table can have millions of UUIDs."""


class ConstantReducer:
    """Reduces the constants in one pickle.

    Args:
        dump_copy: pickles a list of constants without this reducer.
    """

    def __init__(self, dump_copy: Callable[[Any], bytes]) -> None:
        self._dump_copy = dump_copy
        self._families: dict[int, tuple[_Family, int]] = {}

    def reduce(self, value: Any, *, with_unhashable: bool = False) -> Any:
        """Reduce a constant to its position in its family. Return NotImplemented for other objects.

        Args:
            with_unhashable: see :func:`find_family`.
        """
        if id(value) not in self._families:
            members = find_family(value, with_unhashable=with_unhashable)
            if not members:
                return NotImplemented
            family = _Family(members, self._dump_copy(members))
            for position, member in enumerate(members):
                self._families[id(member)] = family, position
        return operator.getitem, self._families[id(value)]


class _Family:
    """Is unpickled as the list of a family's members."""

    def __init__(self, members: Sequence[Any], copy: bytes) -> None:
        self._members = members
        self._copy = copy

    def __reduce__(self) -> Any:
        kind: Any = type(self._members[0])
        named = _find_named(kind, len(sys.modules))
        locations = {
            position: named.locations[id(member)]
            for position, member in enumerate(self._members)
            if id(member) in named.locations
        }
        return load_family, (kind, self._copy, locations)


def load_family(kind: type, copy: bytes, locations: Mapping[int, Location]) -> list[Any]:
    """Return this process's members of a family, or their copies if any member differs."""
    copies: list[Any] = pickle.loads(copy)
    pairs = [
        (copies[position], _get_namespace(kind, module).get(name))
        for position, (module, name) in locations.items()
    ]
    originals = _match([pair for pair in pairs if type(pair[1]) is kind])
    if len(originals) < len(copies):
        return copies
    return [originals[id(member)] for member in copies]


@functools.lru_cache(maxsize=1024)
def has_constants(kind: Any) -> bool:
    """Return whether some instances of a class are constants."""
    # Other compiled classes have state that is not in their attributes.
    compiled_bases = {base for base in kind.__mro__ if is_compiled(base)}
    if kind in _BASES or not compiled_bases <= _BASES:
        return False
    if is_user_class(kind) or kind.__module__.partition(".")[0] in _EXCLUDED_PACKAGES:
        return False
    # With a custom __reduce__, the class itself decides which instances keep their identity.
    for name in ("__reduce__", "__reduce_ex__", "__del__"):
        if get_static_attribute(kind, name) is not get_static_attribute(object, name):
            return False
    # Proxies override __dict__, and reading it would evaluate them.
    descriptor = get_static_attribute(kind, "__dict__")
    if type(descriptor) not in (types.NoneType, types.GetSetDescriptorType):
        return False
    return bool(_find_named(kind, len(sys.modules)).values)


def find_family(value: Any, *, with_unhashable: bool) -> list[Any]:
    """Return the members of a constant's family, or an empty list for any other object.

    Args:
        with_unhashable: whether an unhashable object with attributes can be a constant. This must
            be false for items and results, because a function can modify these copies.
    """
    kind: Any = type(value)
    if not has_constants(kind):
        return []
    named = _find_named(kind, len(sys.modules))
    # Ordinary instances must not cost a search. A newer member links to its family.
    if id(value) not in named.reachable and not (named.has_links and _has_links(value)):
        return []
    if kind.__hash__ is None and not with_unhashable and _get_attributes(value):
        return []
    members = _add_linked(named.values if named.has_links else [value])
    if id(value) not in members or not all(map(_is_constant, members.values())):
        return []
    return [*members.values()]


class _NamedConstants:
    """The constants of a class that are globals or class attributes.

    Attributes:
        locations: the first location of each constant, by ``id``.
        reachable: these constants and those that they linked to when they were found, by ``id``.
        has_links: whether the constants can refer to further constants.
    """

    def __init__(self, kind: type) -> None:
        self.values: list[Any] = []
        self.locations: dict[int, Location] = {}
        package = kind.__module__.partition(".")[0]
        others = sorted(name for name in sys.modules.copy() if name.startswith(f"{package}."))
        # The first three namespaces exist in every process that has loaded the class.
        for module in ("", kind.__module__, package, *others):
            for name, value in [*_get_namespace(kind, module).items()]:
                if type(value) is kind and id(value) not in self.locations and _is_constant(value):
                    self.values.append(value)
                    self.locations[id(value)] = module, name
        self.reachable = _add_linked(self.values)
        # A __getattr__ can create links later.
        is_lazy = get_static_attribute(kind, "__getattr__") is not None
        self.has_links = is_lazy or any(map(_has_links, self.values))


@functools.lru_cache(maxsize=256)
def _find_named(kind: Any, modules: int) -> _NamedConstants:
    """Find a class's named constants. ``modules`` only invalidates the cache after an import."""
    return _NamedConstants(kind)


def _get_namespace(kind: type, module: str) -> Mapping[str, Any]:
    if not module:
        return vars(kind)
    loaded = sys.modules.get(module)
    # vars() would make a lazy module import itself.
    is_module = issubclass(type(loaded), types.ModuleType)
    return object.__getattribute__(loaded, "__dict__") if is_module else {}


def _get_attributes(value: Any) -> dict[str, Any]:
    attributes, slots = objects.attributes_and_slots(value)
    return attributes | slots


def _iter_links(value: Any) -> Iterator[Any]:
    """Yield the attributes of an object that have its own class, including those in collections."""
    for attribute in _get_attributes(value).values():
        parts = attribute if type(attribute) in _COLLECTIONS else (attribute,)
        yield from (part for part in parts if type(part) is type(value))


def _has_links(value: Any) -> bool:
    return any(True for _ in _iter_links(value))


def _add_linked(values: Iterable[Any]) -> dict[int, Any]:
    """Return some objects and all objects that they link to, by ``id``."""
    found: dict[int, Any] = {}
    pending = [*values]
    # This is a breadth-first search: the loop appends to the list that it iterates over.
    for value in pending:
        if id(value) not in found:
            found[id(value)] = value
            pending += _iter_links(value)
    return found


def _is_constant(value: Any) -> bool:
    """Return whether an object consists only of immutable data and links."""
    kind = type(value)
    has_links = _has_links(value)
    for attribute in _get_attributes(value).values():
        if type(attribute) in _COLLECTIONS:
            if not has_links or any(type(part) is not kind for part in attribute):
                return False
        elif type(attribute) is not kind and _describe(attribute) is None:
            return False
    return _describe(objects.get_base_value(value)) is not None


def _describe(value: Any) -> Any:
    """Return an object that is equal only for identical immutable data, or None for other data."""
    kind = type(value)
    if kind in ATOMS:
        # Unlike ==, repr() distinguishes 0.0 from -0.0, and finds NaNs equal.
        return kind, repr(value) if kind in (float, complex) else value
    if kind is tuple or kind is frozenset:
        parts = kind(map(_describe, value))
        return None if None in parts else (kind, parts)
    if issubclass(kind, enum.Enum) and not is_user_class(kind):
        return kind, id(value)
    return None


def _match(pairs: list[tuple[Any, Any]]) -> dict[int, Any]:
    """Compare copies with originals, and follow their links.

    Returns the originals by the ``id`` of their copies, or an empty dict if any state differs.
    """
    originals: dict[int, Any] = {}
    collections = []
    # This is a breadth-first search: the loop appends to the list that it iterates over.
    for copy, original in pairs:
        if id(copy) in originals:
            if originals[id(copy)] is not original:
                return {}
            continue
        originals[id(copy)] = original
        kind = type(copy)
        if type(original) is not kind:
            return {}
        if _describe(objects.get_base_value(copy)) != _describe(objects.get_base_value(original)):
            return {}
        sent = _get_attributes(copy)
        own = _complete_links(original, sent)
        # This process can have created further links.
        if any(type(own[name]) is not kind for name in own.keys() - sent.keys()):
            return {}
        for name, attribute in sent.items():
            if name not in own or type(own[name]) is not type(attribute):
                return {}
            if type(attribute) is kind:
                pairs.append((attribute, own[name]))
            elif type(attribute) in _COLLECTIONS:
                collections.append((attribute, own[name]))
            elif _describe(attribute) != _describe(own[name]):
                return {}
    is_same = all(_has_members(own, sent, originals) for sent, own in collections)
    return originals if is_same else {}


def _complete_links(original: Any, sent: Mapping[str, Any]) -> dict[str, Any]:
    """Let an object's ``__getattr__`` create the links that its copy has. Return its attributes."""
    own = _get_attributes(original)
    missing = [name for name in sent if name not in own and type(sent[name]) is type(original)]
    try:
        for name in missing:
            getattr(original, name)
    except Exception:  # noqa: BLE001  the link stays missing, so the copy is used
        return own
    return _get_attributes(original) if missing else own


def _has_members(own: Any, sent: Any, originals: Mapping[int, Any]) -> bool:
    """Return whether a collection has the originals of a sent collection's links.

    A set can also have the further links that this process has created.
    """
    expected = [id(originals.get(id(part))) for part in sent]
    found = [*map(id, own)]
    return expected == found if type(own) is list else {*expected} <= {*found}
