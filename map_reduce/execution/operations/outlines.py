"""Records the content of an item's mutable objects, to find out later whether they have changed.

This is the only comparison of an item with its earlier state. It calls no methods of the item,
except to get a file's position. By default, it ignores private attributes and cached properties,
because reading an object can change them.
"""

from __future__ import annotations

import functools
import gc
import io
import sys
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain, groupby, islice
from operator import is_
from types import FrameType, MemberDescriptorType, SimpleNamespace
from typing import Any

from map_reduce.execution.shuffle.serialization import SCALARS
from map_reduce.execution.shuffle.values_in_use import is_constant
from map_reduce.pickling.introspection import get_static_attribute
from map_reduce.pickling.objects import attributes_and_slots
from map_reduce.pickling.ownership import is_user_class

OBJECTS_MAX = 32
"""Maximum number of an item's containers and instances that are compared."""

DEEP_OBJECTS_MAX = 1 << 12

VALUES_MAX = 256
"""Maximum number of an object's entries, or of kibibytes of its buffer, that are compared."""

GROUP = type(next(groupby([0]))[1])
"""The type of a group of ``itertools.groupby``, which ends when the next group starts."""

COLLECTIONS: tuple[Any, ...] = (list, tuple, set, deque)

_BUFFERS = frozenset((("builtins", "bytearray"), ("array", "array"), ("numpy", "ndarray")))

Content = list[Any]
"""An object's size, followed by its first values. Keys alternate with their values."""

Parts = dict[int, tuple[Any, Content]]
"""Mutable objects with their content, by id."""


def outline_parts(item: Any, *, is_deep: bool = False, with_private: bool = False) -> Parts:
    """Return the first mutable objects in an item, with their content.

    Args:
        is_deep: whether to include private state, and all values of each object.
        with_private: whether to include the objects in private attributes of the user's classes.
    """
    parts: Parts = {}
    found = [item]
    # This is a breadth-first search, so the list grows during the loop.
    for part in islice(found, DEEP_OBJECTS_MAX if is_deep else OBJECTS_MAX):
        kind: Any = type(part)
        if id(part) in parts or is_constant(kind):
            continue
        content = read_content(part, is_deep=is_deep)
        if kind is not tuple:
            parts[id(part)] = (part, content)
        # The objects behind a library's attributes can be caches, which change freely.
        if not SCALARS.issuperset(map(type, content)) and (is_deep or is_plain(kind)):
            found += [value for value in content if type(value) not in SCALARS]
        if with_private and has_plain_attributes(kind):
            found += [value for names in attributes_and_slots(part) for value in names.values()]
    return parts


def iter_changes(parts: Parts, *, is_deep: bool = False) -> Iterator[tuple[Any, Content, Content]]:
    """Yield each object that has changed, with its earlier and its current content.

    A closed file or a released view is omitted, because any use of it raises an error anyway.
    """
    for part, before in parts.values():
        after = read_content(part, is_deep=is_deep)
        if differ(before, after) and before and after:
            yield part, before, after


def iter_values(content: Content) -> Iterator[Any]:
    """Yield an object's first values, with the values of its tuples, which have no outline."""
    values = [*content]
    # The list grows during the loop.
    for value in values:
        if type(value) is tuple:
            values += value[:VALUES_MAX]
        else:
            yield value


def differ(before: Content, after: Content) -> bool:
    """Return whether two contents have different lengths or values."""
    if len(before) != len(after):
        return True
    return not (all(map(is_, before, after)) or all(map(are_same, before, after)))


def are_same(first: Any, second: Any) -> bool:
    """Return whether two values are the same object, or equal scalars of the same type."""
    kind = type(first)
    return first is second or (kind in SCALARS and kind is type(second) and first == second)


def has_grown(part: Any, before: Content, after: Content) -> bool:
    """Return whether a container has more entries, or an object has a longer string or list."""
    if issubclass(type(part), (dict, *COLLECTIONS)) and after[0] != before[0]:
        return bool(after[0] > before[0])
    return any(map(_is_extension, before, after))


def has_new_values(part: Any, before: Content, after: Content) -> bool:
    """Return whether a change has done more than to remove, empty or zero some values."""
    if after[0] < before[0]:
        return False
    kind: Any = type(part)
    if is_buffer(kind):
        return bool(memoryview(part).tobytes().strip(b"\0"))
    # A library's object can have cached a new attribute.
    if after[0] > before[0] and is_plain(kind):
        return True
    changed = [
        new for old, new in zip(before[1:], after[1:], strict=False) if not are_same(old, new)
    ]
    return not all(map(_is_empty, changed))


def list_changed_keys(before: Content, after: Content) -> list[Any]:
    """Return the keys that a dict has gained, or whose values differ."""
    old = dict(zip(before[1::2], before[2::2], strict=True))
    entries = zip(after[1::2], after[2::2], strict=True)
    return [key for key, value in entries if key not in old or not are_same(old[key], value)]


def find_inner_iterators(iterator: Any) -> dict[int, Any]:
    """Return the iterators that a wrapper such as ``islice`` or a generator reads, by id."""
    # Each member of an archive is a file that has its own position.
    found = [] if isinstance(iterator, io.IOBase) else gc.get_referents(iterator)
    found += gc.get_referents(*(value for value in found if type(value) in (tuple, FrameType)))
    return {id(value): value for value in found if hasattr(type(value), "__next__")}


def _is_extension(old: Any, new: Any) -> bool:
    kind = type(old)
    if kind is not type(new) or kind not in (str, bytes, list, tuple) or len(new) <= len(old):
        return False
    return bool(new.startswith(old)) if kind in (str, bytes) else all(map(are_same, old, new))


def _is_empty(value: Any) -> bool:
    return (type(value) in SCALARS or type(value) in (dict, *COLLECTIONS)) and not value


def read_content(part: Any, *, is_deep: bool = False, is_whole: bool = False) -> Content:
    """Return an object's size and first values, or [] if its state cannot be compared.

    Args:
        is_whole: whether to include all values of a container or buffer, but no private state.
    """
    kind: Any = type(part)
    length = sys.maxsize if is_deep or is_whole else VALUES_MAX
    try:
        if issubclass(kind, dict):
            return _list_entries(dict.__len__(part), dict.items(part), length)
        for base in COLLECTIONS:
            if issubclass(kind, base):
                return [base.__len__(part), *islice(base.__iter__(part), length)]
        if is_deep:
            return [*_read_buffer(part, length), *_list_referents(part)]
        if issubclass(kind, io.IOBase):
            return [1, part.tell()] if part.readable() and part.seekable() else []
        return _read_buffer(part, length) or _read_attributes(part)
    except Exception:  # noqa: BLE001  a proxy's __dict__ can raise anything, but the item is valid
        return []


@functools.lru_cache(maxsize=1024)
def is_plain(kind: Any) -> bool:
    """Return whether a type is a container, a buffer, or a class of the user."""
    return is_buffer(kind) or issubclass(kind, (dict, *COLLECTIONS)) or has_plain_attributes(kind)


def is_view(part: Any) -> bool:
    """Return whether an object shows the data of another one."""
    kind = type(part)
    return kind is memoryview or (is_buffer(kind) and getattr(part, "base", None) is not None)


def is_buffer(kind: type) -> bool:
    return (kind.__module__, kind.__name__) in _BUFFERS


@functools.lru_cache(maxsize=1024)
def has_plain_attributes(kind: type) -> bool:
    return kind is SimpleNamespace or (is_user_class(kind) and not issubclass(kind, type))


def has_identity(kind: Any) -> bool:
    """Return whether a type is a class of the user whose instances never equal their copies."""
    return has_plain_attributes(kind) and kind.__eq__ is object.__eq__


def _list_entries(count: int, entries: Iterable[tuple[Any, Any]], length: int) -> Content:
    return [count, *chain.from_iterable(islice(entries, length))]


def _read_attributes(part: Any) -> Content:
    kind: Any = type(part)
    if _is_element(kind):
        values = [*filter(None, [part.text]), *part.attrib.values()]
        return [len(part) + len(values), *values]
    attributes, slots = attributes_and_slots(part)
    public = [entry for entry in (attributes | slots).items() if _is_state(kind, entry[0])]
    return _list_entries(len(public), public, VALUES_MAX) if public or is_plain(kind) else []


def _is_element(kind: type) -> bool:
    """Return whether a type is the XML element of ElementTree or lxml."""
    return hasattr(kind, "attrib") and hasattr(kind, "findtext")


def _read_buffer(part: Any, kibibytes: int) -> Content:
    # Arrays of dates, and arrays without dimensions, have no buffer that can be sliced.
    errors = (TypeError, ValueError, BufferError, NotImplementedError)
    with suppress(*errors), memoryview(part) as view:
        rows = max(1, (kibibytes << 10) * len(view) // max(1, view.nbytes))
        return [view.nbytes, zlib.crc32(view[:rows].tobytes())]
    return []


def _list_referents(part: Any) -> list[Any]:
    kind: Any = type(part)
    if issubclass(kind, io.BytesIO | io.StringIO):
        return [part.getvalue()]
    numpy = sys.modules.get("numpy")
    if numpy is not None and issubclass(kind, numpy.ndarray):
        has_buffer = part.ndim and part.dtype.kind not in "mM"
        return [part.base, None if has_buffer else zlib.crc32(part.tobytes())]
    # Reading an element's attributes creates their dict, which must not look like a change.
    if _is_element(kind):
        return [part.attrib, *gc.get_referents(part)] if type(part.attrib) is dict else []
    # Once an instance's dict exists, the instance refers to that dict instead of its values.
    if has_plain_attributes(kind) and kind.__dictoffset__:
        vars(part)
    # A frame or a generator refers to the whole reader.
    return [] if hasattr(kind, "__next__") else gc.get_referents(part)


@functools.lru_cache(maxsize=4096)
def _is_state(kind: type, name: object) -> bool:
    """Return whether an instance attribute is public, and not the memo of a cached property."""
    if type(name) is not str or name.startswith("_"):
        return False
    descriptor = type(get_static_attribute(kind, name))
    is_memo = hasattr(descriptor, "__get__") and descriptor is not MemberDescriptorType
    return not is_memo
