"""Keeps each item of an iterator as it was when it was yielded.

A ``for`` loop is done with an item before it asks for the next one. So an iterator can fill the
same list again and again, change settings that its items share, or give groups that end when the
next one begins (``itertools.groupby``). Here many items are taken before they are pickled together.

:func:`take_snapshots` therefore wraps mutable items as they come, and :func:`restore` unwraps them
just before they are sent. Only an item that differs from its snapshot is replaced with a copy,
because a copy runs the user's unpickling code, and lacks the identity of markers::

    immutable                         passes as it is
    a short list or dict of these     is copied at once
    with an iterator inside           is copied at once, which reads that iterator
    any other                         is pickled at once, and compared when it is sent

An object that several large items share is a *part*. It has one snapshot for as long as it stays
the same, so that it takes memory only once.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Iterator, Sequence
from functools import cache, lru_cache
from itertools import chain, islice
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any
from weakref import WeakValueDictionary

from map_reduce.pickling.markers import ATOMS, get_token
from map_reduce.pickling.objects import is_pickled_as_list
from map_reduce.pickling.pickler import is_writable_memmap
from map_reduce.pickling.special_types import find_cloudpickle_reducer, is_manager_proxy
from map_reduce.util.native import kinds_of
from map_reduce.util.user_warnings import warn

FIRST_ITEMS = 16
"""This many items take no shortcut, because ``stable/chunk_meter.py`` needs their snapshots."""

SHORT_LENGTH_MAX = 64
"""A longer list, tuple or dict can be a part."""

SMALL_BYTES_MAX = 4 << 10
"""An item with a larger pickle can have parts."""

COMPARED_BYTES_MAX = 32 << 20
"""Comparing a large table for each of a million items would take days. So a large part that has
never changed is compared only once for each batch after this many bytes. A change then warns."""

REPEATED_BYTES_MAX = 64 << 10
"""If a batch has the same item several times, each call gets its own copy, up to this size."""

_CONTAINERS = (tuple, dict, list)
_NEVER_PARTS = ATOMS - {str, bytes} | {slice}
_VALUE_MODULES = ("datetime", "decimal", "fractions", "pathlib", "uuid")
_DEFINITIONS = (type, ModuleType, FunctionType, BuiltinFunctionType, MethodType)


class ZippedItems(tuple[Any, ...]):
    """One item or snapshot from each of several inputs."""

    __slots__ = ()


class ItemSnapshot:
    """An object and its pickle, for this process.

    Args:
        find_part: returns the snapshot of the part that contains an object, if there is one.

    Attributes:
        data: the pickle; empty if the object does not pickle.
        referred_to: the objects that the pickle only names, by their ids.
        parts: for those of them that are in a part, its snapshot.
        contents: the pickler's memo, if the pickle is large.
    """

    is_part = False
    has_iterators = False
    compared_bytes = 0.0

    def __init__(self, value: Any, find_part: Callable[[Any], ItemSnapshot | None]) -> None:
        self.value = value
        self.parts: dict[int, ItemSnapshot] = {}
        self.referred_to: dict[int, Any] = {}
        self.contents: dict[int, tuple[int, Any]] = {}
        file = io.BytesIO()
        pickler = _Pickler(file, pickle.HIGHEST_PROTOCOL)
        pickler.snapshot = self
        pickler.find_part = find_part
        try:
            pickler.dump(value)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001  the error is reported when the item is sent
            file.truncate(0)
        self.data = file.getvalue()
        if len(self.data) > SMALL_BYTES_MAX:
            self.contents = pickler.memo.copy()

    def has_changed(self) -> bool:
        """Whether the object differs from its pickle, apart from the contents of its parts."""
        now = ItemSnapshot(self.value, lambda value: self.parts.get(id(value)))
        return bool(self.data) and now.data != self.data

    def load(self, load_part: Callable[[ItemSnapshot], dict[int, Any]]) -> tuple[Any, Any]:
        """Return a copy, and the unpickler's memo."""
        loader = _Loader(io.BytesIO(self.data))
        copies = {key: copy[key] for key, part in self.parts.items() if (copy := load_part(part))}
        loader.referred_to = self.referred_to | copies
        return loader.load(), loader.memo


def take_snapshots(source: Iterator[Any]) -> Iterator[Any]:
    """Yield each item, a copy of it, or its :class:`ItemSnapshot`."""
    recorder = _Recorder()
    constants = {ItemSnapshot, *ATOMS}
    source = chain(source)  # it asks for no item after the end
    for item in islice(source, FIRST_ITEMS):
        yield item if type(item) in constants else recorder.take(item)
    for item in source:
        if (kind := type(item)) in constants:
            yield item
        elif (
            kind in _CONTAINERS
            and len(item) <= SHORT_LENGTH_MAX
            and constants.issuperset(map(type, [*item, *item.values()] if kind is dict else item))
        ):
            yield item if kind is tuple else item.copy()
        elif _is_immutable(item, constants):
            yield item
        else:
            yield recorder.take(item)


def _is_immutable(value: Any, constants: set[Any]) -> bool:
    """Also adds to ``constants`` the types whose objects are all immutable."""
    kind: Any = type(value)
    if issubclass(kind, tuple) and not kind.__dictoffset__ and len(value) <= SHORT_LENGTH_MAX:
        return all(type(part) in constants or _is_immutable(part, constants) for part in value)
    package = str(kind.__module__).partition(".")[0]
    is_scalar = package == "numpy" and kind.__name__ not in ("void", "record")  # these are views
    if (is_scalar or package in _VALUE_MODULES) and kind.__hash__ not in (None, object.__hash__):
        constants.add(kind)
    return kind in constants


def has_snapshot(item: Any) -> bool:
    """Whether the iterator must stand still while this item is restored and sent."""
    return ItemSnapshot in map(type, item if type(item) is ZippedItems else [item])


def restore(items: Sequence[Any]) -> Sequence[Any]:
    """Return the items as they were yielded. They stay so until their iterator goes on."""
    kinds = kinds_of(items) if type(items) is list else ()
    if ZippedItems in kinds:
        return [*zip(*(restore([*column]) for column in zip(*items, strict=True)), strict=True)]
    if ItemSnapshot not in kinds:
        return items
    load_part = cache(_load_part)
    seen_ids = set()

    def unwrap(item: ItemSnapshot) -> Any:
        is_repeated = id(item.value) in seen_ids and get_token(item.value) is None
        seen_ids.add(id(item.value))
        whole = item.parts.get(id(item.value), item)
        if is_repeated and 0 < len(whole.data) <= REPEATED_BYTES_MAX and not load_part(whole):
            return whole.load(load_part)[0]
        has_changed = any(map(load_part, item.parts.values())) or item.has_changed()
        return item.load(load_part)[0] if has_changed and item.data else item.value

    return [unwrap(item) if type(item) is ItemSnapshot else item for item in items]


def _load_part(part: ItemSnapshot) -> dict[int, Any]:
    """Return copies of a part's objects by the ids of these, or nothing if it needs no copy."""
    if not (part.is_part and part.has_changed()):
        return {}
    if part.compared_bytes > COMPARED_BYTES_MAX:
        warn(
            f"the input's items share a large {type(part.value).__name__}, which has changed after "
            "some of them were yielded, so their calls can see its later contents. Yield a new "
            "object after each change"
        )
        return {}
    copies = part.load(_load_part)[1].copy()
    return {key: copies[number] for key, (number, _) in part.contents.items()}


class _Recorder:
    """Takes the snapshots of one iterator, and finds the parts that its items share."""

    def __init__(self) -> None:
        self._owners: WeakValueDictionary[int, ItemSnapshot] = WeakValueDictionary()
        self._current: set[ItemSnapshot] = set()  # the parts that were compared for this item

    def take(self, item: Any) -> Any:
        """Return the item's snapshot, or a copy if that has used up an iterator in it."""
        self._current.clear()
        snapshot = self._note(ItemSnapshot(item, self._find_part))
        is_used_up = snapshot.has_iterators and snapshot.data
        return snapshot.load(_load_part)[0] if is_used_up else snapshot

    def _note(self, snapshot: ItemSnapshot) -> ItemSnapshot:
        for key, (_, value) in snapshot.contents.items():
            if _can_be_part(value) and not snapshot.has_iterators:
                self._owners[key] = snapshot
        return snapshot

    def _find_part(self, value: Any) -> ItemSnapshot | None:
        owner = self._owners.get(id(value))
        if owner is None or owner in self._current or owner.compared_bytes > COMPARED_BYTES_MAX:
            return owner
        if owner.is_part and not owner.has_changed():
            part = owner
            part.compared_bytes += len(part.data)
        else:
            part = self._note(ItemSnapshot(value, lambda _: None))
            part.is_part = True
            # A part that has changed once is compared for every item.
            part.compared_bytes = float("-inf") if owner.is_part else 0
        self._current.add(part)
        return part if id(value) in part.contents else None


def _can_be_part(value: Any) -> bool:
    """Short containers are none, so that settings beside a large object are always compared."""
    kind: Any = type(value)
    if kind is str or kind is bytes:
        return len(value) > SMALL_BYTES_MAX
    return len(value) > SHORT_LENGTH_MAX if kind in _CONTAINERS else kind not in _NEVER_PARTS


@lru_cache(maxsize=1024)
def _is_referred_to(kind: Any) -> bool:
    """Whether objects of this type need no copy, or pickle alone cannot make one."""
    if is_pickled_as_list(kind):
        return False
    # All arrays or frames share these, so each would be tried as a part.
    if kind.__module__ == "numpy.dtypes" or kind.__name__ == "cython_function_or_method":
        return True
    is_special = is_manager_proxy(kind) or find_cloudpickle_reducer(kind) is not None
    return is_special or kind is object or issubclass(kind, _DEFINITIONS)


class _Pickler(pickle.Pickler):
    snapshot: ItemSnapshot
    find_part: Callable[[Any], ItemSnapshot | None]

    def persistent_id(self, value: Any) -> int | None:
        kind: Any = type(value)
        # pickle asks for each number and each text, so these get their answer without a call.
        if (kind is str and len(value) <= SMALL_BYTES_MAX) or kind in _NEVER_PARTS:
            return None
        if not _can_be_part(value):
            return None
        if not (_is_referred_to(kind) or is_writable_memmap(value)):  # workers write to these
            if (part := self.find_part(value)) is None:
                return None
            self.snapshot.parts[id(value)] = part
        # Each access makes a new bound method, but with the same hash.
        key = hash(value) if kind in (MethodType, BuiltinFunctionType) else id(value)
        self.snapshot.referred_to[key] = value
        return key

    def reducer_override(self, value: Any) -> Any:
        if not is_pickled_as_list(type(value)):
            return NotImplemented
        self.snapshot.has_iterators = True
        elements = list(value)
        return (iter, (elements,)) if hasattr(value, "__next__") else (list, (elements,))


class _Loader(pickle.Unpickler):
    referred_to: dict[int, Any]

    def persistent_load(self, key: int) -> Any:
        return self.referred_to[key]
