"""Copies the items of an iterator that changes them after it has yielded them.

A ``for`` loop is done with an item before it asks for the next one. So
an iterator can fill the same list again and again, clear an XML element after each step, or give
groups that end when the next one begins (``itertools.groupby``). Here many items are taken before
they are pickled together, so all of them would look like the last one.

Pickling each item by itself would cost more than everything else that a client does, and most
iterators never change their items. So the first items decide (:func:`snapshot_if_mutated`)::

    first items     pickled as they come, and once more when all of them are there
    no difference   the others are taken as they are; one in a few thousand is checked again
    a difference    a copy of each item is taken as it comes

Iterators inside such items are read when the item comes, and arrive as iterators.
"""

from __future__ import annotations

import io
import pickle
import types
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from map_reduce.errors import InputTypeError
from map_reduce.pickling.objects import is_pickled_as_list
from map_reduce.pickling.pickler import is_writable_memmap, reduce_memmap
from map_reduce.pickling.special_types import is_manager_proxy

PROBED_ITEMS = 16
"""The first items are compared with their copies: as many as the smallest chunk has."""

PROBED_BYTES_MAX = 16 << 20
"""Fewer items are compared if they are large, but at least two."""

SHARED_BYTES_MAX = 64 << 10
"""If the same object is given several times, unchanged, it could still change later, so it is
copied each time, unless it is larger than this."""

SPOT_CHECK_EVERY = 4096
"""The number of items between two spot checks."""

_IMMUTABLE = frozenset((str, bytes, int, float, complex, bool, type(None)))
_REFERRED_TO = (
    *(type, types.ModuleType, types.FunctionType, types.BuiltinFunctionType, types.MethodType),
)
_END: Any = object()


class _Copy(NamedTuple):
    """A pickle of an item, for this process."""

    data: bytes
    referred_to: list[Any]
    has_iterators: bool
    has_memmaps: bool
    """Workers can change these, too."""

    def load(self) -> Any:
        return _Loader(self).load()

    def matches(self, item: Any) -> bool:
        now = _try_copy(item)
        return now is not None and now.data == self.data


def snapshot_if_mutated(source: Iterator[Any], *, singly: bool = False) -> Iterator[Any]:
    """Yield the items, as copies if the iterator changes them after it has yielded them.

    Args:
        singly: the caller pickles each of the first ``PROBED_ITEMS`` before it takes the next one,
            so that none has to be read ahead.
    """
    items: list[Any] = []
    copies: list[_Copy | None] = []
    size = 0
    for item in islice(source, PROBED_ITEMS):
        items.append(item)
        copies.append(copy := _try_copy(item))
        if singly:
            yield copy.load() if copy is not None and copy.has_iterators else item
        size += 0 if copy is None else len(copy.data)
        if size > PROBED_BYTES_MAX and len(items) > 1:
            break
    if _changes_items(items, copies):
        yield from () if singly else map(_snapshot, items, copies)
        yield from map(_snapshot, source)
    else:
        yield from () if singly else items
        del items, copies
        yield from _spot_check(source)


def _changes_items(items: list[Any], copies: list[_Copy | None]) -> bool:
    """Whether the iterator changes items that it gave. It had no time yet to change the last
    one."""
    seen_ids: set[int] = set()
    for item, copy in zip(items, copies, strict=True):
        if copy is None:
            continue
        if copy.has_iterators or (item is not items[-1] and not copy.matches(item)):
            return True
        if id(item) in seen_ids and len(copy.data) <= SHARED_BYTES_MAX:
            return True
        seen_ids.add(id(item))
    return False


def _spot_check(source: Iterator[Any]) -> Iterator[Any]:
    for item in source:
        copy = _try_copy(item)
        yield item
        following = next(source, _END)
        if following is _END:
            return
        if copy is not None and not copy.has_memmaps and not copy.matches(item):
            raise InputTypeError(
                f"the iterator changed an item of type {type(item).__name__} after it had yielded "
                "it; yield a new object each time, as in yield list(row)"
            )
        yield following
        yield from islice(source, SPOT_CHECK_EVERY)


def _snapshot(item: Any, copy: _Copy | None = None) -> Any:
    """Return a copy of the item. An item that does not pickle stays, and fails when it is sent."""
    copy = copy or _try_copy(item)
    return item if copy is None else copy.load()


def _try_copy(item: Any) -> _Copy | None:
    """Return a copy, or None if the item needs none or does not pickle."""
    if type(item) in _IMMUTABLE:
        return None
    with io.BytesIO() as file:
        pickler = _Pickler(file, pickle.HIGHEST_PROTOCOL)
        try:
            pickler.dump(item)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001  a user's __reduce__ may raise anything
            return None
        return _Copy(
            file.getvalue(), pickler.referred_to, pickler.has_iterators, pickler.has_memmaps
        )


class _Pickler(pickle.Pickler):
    """Pickles for this process: classes, functions and modules are stored as references."""

    def __init__(self, file: io.BytesIO, protocol: int) -> None:
        super().__init__(file, protocol)
        self.referred_to: list[Any] = []
        self.has_iterators = self.has_memmaps = False

    def persistent_id(self, value: Any) -> int | None:
        if type(value) in _IMMUTABLE:  # pickle asks about every string and number
            return None
        if not (isinstance(value, _REFERRED_TO) or is_manager_proxy(type(value))):
            return None
        self.referred_to.append(value)
        return len(self.referred_to) - 1

    def reducer_override(self, value: Any) -> Any:
        if is_writable_memmap(value):
            self.has_memmaps = True
            return reduce_memmap(value)
        if not is_pickled_as_list(type(value)):
            return NotImplemented
        self.has_iterators = True
        elements = list(value)
        return (iter, (elements,)) if hasattr(value, "__next__") else (list, (elements,))


class _Loader(pickle.Unpickler):
    def __init__(self, copy: _Copy) -> None:
        super().__init__(io.BytesIO(copy.data))
        self._referred_to = copy.referred_to

    def persistent_load(self, number: int) -> Any:
        return self._referred_to[number]
