"""Brings what functions write into a writable ``numpy.memmap`` to its file.

Such an array travels as a copy, like any other, together with its place in the file. Before a
worker reports results, it writes the elements that have changed to that place, or warns that it
cannot. Workers do not map the file for the functions: calls that use the array as scratch space
would disturb each other, and a node that does not see the file could not even read the array.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import threading
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy

from map_reduce.pickling import script_files
from map_reduce.pickling.process_state import PROCESS
from map_reduce.pickling.script_files import FileIdentity
from map_reduce.util.user_warnings import warn


class ArrayPlace(NamedTuple):
    """Where the elements of an array are. ``file`` is None if no worker can write there."""

    name: str
    file: FileIdentity | None
    offset: int
    strides: tuple[int, ...]


class _CopyOwner:
    """The last ``base`` of a copy and of all its views, so it lives as long as any of them."""

    def __init__(self, data: Any, place: ArrayPlace) -> None:
        self.data, self.place = data, place
        self.__array_interface__ = data.ravel("A").view("u1").__array_interface__


class _WatchedCopy(NamedTuple):
    owner: weakref.ref[_CopyOwner]
    data: Any
    unchanged: Any
    place: ArrayPlace


_lock = threading.RLock()
_watched: list[_WatchedCopy] = []
_running_calls: set[object] = set()


def find_root(array: Any) -> Any:
    """Return the memmap, or the owner of a copy, that has an array's elements; or else None."""
    if array.base is None or not array.nbytes or array.dtype.hasobject:
        return None
    root = array
    while not isinstance(root, _CopyOwner):
        base = getattr(root, "base", None)
        if isinstance(root, numpy.memmap) and isinstance(base, mmap.mmap):
            break
        if not hasattr(base, "__array_interface__"):
            return None
        root = base
    return root


def locate_in_file(array: Any, root: Any) -> ArrayPlace:
    """Return the place of an array whose root is a memmap."""
    name = os.fspath(root.filename or "")
    file = script_files.stamp_mapping(root.base, root.ctypes.data, name)
    return ArrayPlace(name, file, root.offset + array.ctypes.data - root.ctypes.data, array.strides)


def find_place(array: Any) -> ArrayPlace | None:
    """Return the place of a writable memmap, or of a view of one; None for other arrays."""
    if not array.flags.writeable or (root := find_root(array)) is None:
        return None
    if not isinstance(root, _CopyOwner):
        return locate_in_file(array, root) if root.mode in ("r+", "w+") else None
    distance = array.ctypes.data - root.data.ctypes.data
    if _get_steps(root.data.shape, root.place.strides) == _get_steps(
        root.data.shape, root.data.strides
    ):
        return root.place._replace(offset=root.place.offset + distance, strides=array.strides)
    layouts = [(one.shape, one.strides, one.dtype) for one in (array, root.data)]
    is_whole = not distance and layouts[0] == layouts[1]
    return root.place if is_whole else root.place._replace(file=None)


def _get_steps(shape: tuple[int, ...], strides: tuple[int, ...]) -> list[int]:
    return [stride for length, stride in zip(shape, strides, strict=True) if length > 1]


def reduce_array(array: Any) -> Any:
    """Reduce an array that has a place in a file."""
    place = find_place(array)
    assert place is not None
    return load_copy, (type(array), numpy.asarray(array).copy("A"), tuple(place))


def load_copy(kind: Any, data: Any, place: tuple[Any, ...]) -> Any:
    """Return an array that remembers its place. Pickles call this function."""
    owner = _CopyOwner(data, ArrayPlace(*place))
    if PROCESS.is_worker:
        with _lock:
            _watched.append(_WatchedCopy(weakref.ref(owner), data, data.copy("A"), owner.place))
        PROCESS.write_memmaps, PROCESS.with_current_memmaps = write_changes, current_copies
    return numpy.ndarray(data.shape, data.dtype, numpy.asarray(owner), 0, data.strides).view(kind)


def write_changes() -> None:
    """Write the changed elements of all copies to their files, and forget the unused copies."""
    with _lock:
        copies = [*_watched]
        _watched[:] = [copy for copy in copies if copy.owner() is not None]
        for copy in copies:
            if not all(map(numpy.array_equal, _as_bits(copy.data), _as_bits(copy.unchanged))):
                _write_copy(copy)


def _write_copy(copy: _WatchedCopy) -> None:
    present, name = copy.data.copy("A"), copy.place.name or "a file without a name"
    target = _map_place(copy)
    if target is None:
        warn(
            f"a function has written to the numpy.memmap of {name}, but these writes do not reach "
            f"the file, because the workers of node {PROCESS.node} cannot open it. They can only "
            "on the script's machine, and while the file exists. Return the values instead"
        )
    else:
        for stored, old, new in zip(*map(_as_bits, (target, copy.unchanged, present)), strict=True):
            changed = old != new
            if (changed & (stored != old)).any():  # even an equal value: both can have added 1
                warn(
                    "several calls, or a call and the script, have written to the same element "
                    f"of the numpy.memmap of {name}. A call does not see what others write, so "
                    "the file keeps any one of the values. Give each call elements of its own"
                )
            numpy.copyto(stored, new, where=changed)
    copy.unchanged[...] = present


@contextlib.contextmanager
def current_copies() -> Iterator[None]:
    """Let a call of an executor begin with the present contents of the files, in the copies that
    outlast calls. The script can have changed a file since it sent the global variables."""
    call = object()
    with _lock:
        if not _running_calls:
            write_changes()
            for copy in _watched:
                if (stored := _map_place(copy)) is not None:
                    copy.unchanged[...] = stored
                    copy.data[...] = copy.unchanged
        _running_calls.add(call)
    try:
        yield
    finally:
        _running_calls.remove(call)


def _map_place(copy: _WatchedCopy) -> Any:
    """Return the array in the file itself; None if this process cannot write to that file."""
    _, stamp, offset, strides = copy.place
    try:
        if stamp is None or script_files.stamp_file(stamp[0]) != stamp:
            return None
        with open(stamp[0], "r+b") as file:
            pages = mmap.mmap(file.fileno(), 0)
        return numpy.ndarray(copy.data.shape, copy.data.dtype, pages, offset, strides)
    except (OSError, ValueError, TypeError):  # the last two: the file has become too short
        return None


def _as_bits(array: Any) -> Iterator[Any]:
    """Yield a view of each field, in a type whose values are equal if their bytes are."""
    if array.dtype.names:
        for name in array.dtype.names:
            yield from _as_bits(array[name])
    elif size := array.itemsize:
        yield array.view(f"u{size}" if size in (1, 2, 4, 8) else f"V{size}")
