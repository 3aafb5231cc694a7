"""Preserves the state that each item of an iterator had when it was yielded.

A ``for`` loop finishes with an item before it requests the next one. So an iterator can refill the
same list, mutate settings that its items share, or yield groups that become invalid when the next
group starts (``itertools.groupby``). This library, however, reads many items before it pickles
them.

:func:`take_snapshots` therefore wraps mutable items as they are yielded, and :func:`restore`
unwraps them just before they are sent. An item is replaced with a copy only if it differs from its
snapshot, because copying runs the user's unpickling code and loses the identity of sentinels::

    immutable                          passed through unchanged
    short list or dict of immutables   copied immediately
    contains an iterator               copied immediately, which consumes that iterator
    anything else                      pickled immediately, and compared when it is sent

An object that several large items share is called a *part*. It has a single snapshot for as long as
it remains unchanged, so that it takes up memory only once.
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

from map_reduce.errors import InputChangedError
from map_reduce.pickling.installed_constants import ConstantReducer
from map_reduce.pickling.markers import ATOMS, get_token
from map_reduce.pickling.objects import is_pickled_as_list
from map_reduce.pickling.pickler import is_writable_memmap
from map_reduce.pickling.special_types import find_cloudpickle_reducer, is_manager_proxy
from map_reduce.util.native import kinds_of

FIRST_ITEMS = 16
"""Number of initial items that bypass the fast paths.

``stable/chunk_meter.py`` needs snapshots of these items.
"""

SHORT_LENGTH_MAX = 64
"""Maximum length at which a list, tuple or dict is too short to be tracked as a shared part."""

SMALL_BYTES_MAX = 4 << 10
"""Maximum pickle size of a small item. A larger item can contain shared parts."""

COMPARED_BYTES_MAX = 32 << 20
"""Maximum number of bytes to spend on checking a shared part for changes after every item.

Beyond this limit, a part that has never changed is checked only once per batch. Comparing a large
table for each of a million items would take days. A change after this limit is an error.
"""

REPEATED_BYTES_MAX = 64 << 10
"""Maximum size of an item that is copied for each call if it occurs several times in a batch."""

_CONTAINERS = (tuple, dict, list)
_NEVER_PARTS = ATOMS - {str, bytes} | {slice}
_VALUE_MODULES = ("datetime", "decimal", "fractions", "pathlib", "uuid")
_DEFINITIONS = (type, ModuleType, FunctionType, BuiltinFunctionType, MethodType)


class ZippedItems(tuple[Any, ...]):
    """A tuple with one item or snapshot from each of several inputs."""

    __slots__ = ()


class ItemSnapshot:
    """An object together with a pickle of its state. The pickle is only valid in this process.

    Args:
        find_part: returns the snapshot of the shared part that contains a given object, if any.

    Attributes:
        data: the pickle, or empty if the object cannot be pickled.
        referred_to: the objects that are pickled by reference, by id.
        parts: for each object in ``referred_to`` that belongs to a shared part, that part's
            snapshot.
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
        pickler.constants = ConstantReducer(pickle.dumps)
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
        """Return whether the object differs from its pickle, ignoring changes in shared parts."""
        now = ItemSnapshot(self.value, lambda value: self.parts.get(id(value)))
        return bool(self.data) and now.data != self.data

    def load(self, load_part: Callable[[ItemSnapshot], dict[int, Any]]) -> tuple[Any, Any]:
        """Unpickle the snapshot, and return the copy together with the unpickler's memo."""
        loader = _Loader(io.BytesIO(self.data))
        copies = {key: copy[key] for key, part in self.parts.items() if (copy := load_part(part))}
        loader.referred_to = self.referred_to | copies
        return loader.load(), loader.memo


def take_snapshots(source: Iterator[Any]) -> Iterator[Any]:
    """Yield each item of ``source`` unchanged, as a copy, or as an :class:`ItemSnapshot`."""
    recorder = _Recorder()
    constants = {ItemSnapshot, *ATOMS}
    # chain() ensures that the source is not advanced again after it is exhausted.
    source = chain(source)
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
    """Return whether a value is immutable, and add any always-immutable type to ``constants``."""
    kind: Any = type(value)
    if issubclass(kind, tuple) and not kind.__dictoffset__ and len(value) <= SHORT_LENGTH_MAX:
        return all(type(part) in constants or _is_immutable(part, constants) for part in value)
    package = str(kind.__module__).partition(".")[0]
    # NumPy's void and record scalars are views of an array, so they can change.
    is_scalar = package == "numpy" and kind.__name__ not in ("void", "record")
    if (is_scalar or package in _VALUE_MODULES) and kind.__hash__ not in (None, object.__hash__):
        constants.add(kind)
    return kind in constants


def has_snapshot(item: Any) -> bool:
    """Return whether the item is or contains a snapshot.

    If so, its iterator must not advance while the item is being restored and sent.
    """
    return ItemSnapshot in map(type, item if type(item) is ZippedItems else [item])


def restore(items: Sequence[Any]) -> Sequence[Any]:
    """Return the items in the state that they had when they were yielded.

    The result is valid only until the items' iterator advances.
    """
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
    """Restore a changed shared part, and return copies of its objects, keyed by original id.

    Return {} if the part is unchanged. Raise InputChangedError if its change was detected too late.
    """
    if not (part.is_part and part.has_changed()):
        return {}
    if part.compared_bytes > COMPARED_BYTES_MAX:
        raise InputChangedError(
            f"the input's items share a large {type(part.value).__name__}, which has changed after "
            "some of them were yielded, so their calls would see its later contents. Yield a new "
            "object after each change"
        )
    copies = part.load(_load_part)[1].copy()
    return {key: copies[number] for key, (number, _) in part.contents.items()}


class _Recorder:
    """Takes snapshots of one iterator's items, and detects the objects that the items share."""

    def __init__(self) -> None:
        self._owners: WeakValueDictionary[int, ItemSnapshot] = WeakValueDictionary()
        # The shared parts that have already been compared for the current item.
        self._current: set[ItemSnapshot] = set()

    def take(self, item: Any) -> Any:
        """Return a snapshot of the item, or a copy if pickling consumed an iterator inside it."""
        self._current.clear()
        snapshot = self._register(ItemSnapshot(item, self._find_part))
        is_used_up = snapshot.has_iterators and snapshot.data
        return snapshot.load(_load_part)[0] if is_used_up else snapshot

    def _register(self, snapshot: ItemSnapshot) -> ItemSnapshot:
        for key, (_, value) in snapshot.contents.items():
            if _is_shareable(value) and not snapshot.has_iterators:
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
            part = self._register(ItemSnapshot(value, lambda _: None))
            part.is_part = True
            # A part that has changed once is compared for every item.
            part.compared_bytes = float("-inf") if owner.is_part else 0
        self._current.add(part)
        return part if id(value) in part.contents else None


def _is_shareable(value: Any) -> bool:
    """Return whether an object can be tracked as a part that several items share.

    Short containers cannot, so that settings stored next to a large object are always compared.
    """
    kind: Any = type(value)
    if kind is str or kind is bytes:
        return len(value) > SMALL_BYTES_MAX
    if kind in _CONTAINERS:
        return len(value) > SHORT_LENGTH_MAX
    return kind not in _NEVER_PARTS


@lru_cache(maxsize=1024)
def _is_kept_by_reference(kind: Any) -> bool:
    """Return whether snapshots refer to objects of this type instead of pickling them.

    This applies to objects that need no copy, and to objects that plain pickle cannot copy.
    """
    if is_pickled_as_list(kind):
        return False
    # All arrays or data frames share these objects, so each would otherwise be tested as a shared
    # part.
    if kind.__module__ == "numpy.dtypes" or kind.__name__ == "cython_function_or_method":
        return True
    is_special = is_manager_proxy(kind) or find_cloudpickle_reducer(kind) is not None
    return is_special or kind is object or issubclass(kind, _DEFINITIONS)


class _Pickler(pickle.Pickler):
    snapshot: ItemSnapshot
    find_part: Callable[[Any], ItemSnapshot | None]
    constants: ConstantReducer

    def persistent_id(self, value: Any) -> int | None:
        kind: Any = type(value)
        # Pickle calls this method for every number and string, so handle them without a further
        # call.
        if (kind is str and len(value) <= SMALL_BYTES_MAX) or kind in _NEVER_PARTS:
            return None
        if not _is_shareable(value):
            return None
        # A writable memory map is kept by reference, because workers write to it.
        if not (_is_kept_by_reference(kind) or is_writable_memmap(value)):
            if (part := self.find_part(value)) is None:
                return None
            self.snapshot.parts[id(value)] = part
        # Each attribute access creates a new bound method, which has a new id but the same hash.
        key = hash(value) if kind in (MethodType, BuiltinFunctionType) else id(value)
        self.snapshot.referred_to[key] = value
        return key

    def reducer_override(self, value: Any) -> Any:
        if not is_pickled_as_list(type(value)):
            return self.constants.reduce(value)
        self.snapshot.has_iterators = True
        elements = list(value)
        return (iter, (elements,)) if hasattr(value, "__next__") else (list, (elements,))


class _Loader(pickle.Unpickler):
    referred_to: dict[int, Any]

    def persistent_load(self, key: int) -> Any:
        return self.referred_to[key]
