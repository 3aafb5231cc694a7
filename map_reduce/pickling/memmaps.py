"""Writes a function's changes to a writable ``numpy.memmap`` back to the underlying file.

The array is sent as a copy, like any other array, together with its location in the file. Before a
worker reports results, it writes the modified elements to that location. The run fails if it
cannot, or if another writer has stored a different value there.

Functions do not get a direct mapping of the file. Calls that use the array as scratch space would
interfere with each other, and a node without access to the file could not even read the array.

The cost of a read-only call should not grow with the size of the array. A large copy is a
copy-on-write mapping, so only its dirty pages are compared if the operating system reports them.
There is no way to detect the script's writes to the file. An executor therefore compares the whole
file with its copy, but only once for all the calls that have been submitted so far.
"""

from __future__ import annotations

import contextlib
import enum
import math
import mmap
import os
import threading
import time
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy

from map_reduce.pickling import buffers, script_files
from map_reduce.pickling.process_state import PROCESS
from map_reduce.pickling.script_files import FileIdentity
from map_reduce.system.pages import find_written_pages
from map_reduce.util.user_warnings import warn

BLOCK_BYTES = 256 << 10
"""Minimum size of the row blocks in which arrays are compared. At least as large as any page."""

REFRESH_TIME_FRACTION = 0.02
"""Fraction of the running time that can be spent on optional refreshes from a memmap's file.

A refresh is optional for calls that were submitted before the previous one. It lets them notice the
script's later writes, such as a stop flag.
"""


_SCRATCH_HINT = 'If the array is only scratch space, open it with mode="c"'


class _Overlap(enum.IntEnum):
    """How a worker's new values compare with those that others wrote to the same elements."""

    NONE = 0
    EQUAL = 1
    DIFFERENT = 2


class ArrayLocation(NamedTuple):
    """The location of an array's elements in a file. ``file`` is None if workers cannot write."""

    name: str
    file: FileIdentity | None
    offset: int
    strides: tuple[int, ...]


class _CopyOwner:
    """The object that owns the memory of a memmap copy.

    It is the ultimate ``base`` of the copy and of all its views, so it lives as long as they do.
    """

    def __init__(self, data: Any, place: ArrayLocation) -> None:
        self.data = data
        self.place = place
        self.__array_interface__ = data.ravel("A").view("u1").__array_interface__


class _WatchedCopy:
    """A worker's copy of a memmap, and a snapshot from when it last matched the file."""

    def __init__(self, owner: _CopyOwner) -> None:
        self.owner = weakref.ref(owner)
        self.place = owner.place
        self._data = owner.data
        original = _map_original(self._data)
        self._is_mapped = original is not None
        self._unchanged = self._data.copy("A") if original is None else original
        rows = self._as_rows(self._data)
        block_rows = -(-BLOCK_BYTES // rows[:1].nbytes)
        self._blocks = [slice(row, row + block_rows) for row in range(0, len(rows), block_rows)]
        self._block_bytes = block_rows * rows[:1].nbytes
        self._refreshed_s = self._expires_s = -math.inf
        self._modified_ns: int | None = None

    def write_changes(self) -> None:
        """Write the modified elements to the file, and record any lost write in ``PROCESS``."""
        data = self._as_rows(self._data)
        unchanged = self._as_rows(self._unchanged)
        changed = [
            block
            for block in self._list_modified_blocks()
            if not _are_equal(data[block], unchanged[block])
        ]
        if not changed:
            return
        stored = self._map_file_rows()
        name = self.place.name or "a file without a name"
        PROCESS.has_written_memmaps = True
        overlap = _Overlap.NONE
        for block in changed:
            # Take a snapshot, because other threads might still be writing to the block.
            snapshot = data[block].copy()
            if stored is not None:
                overlap = max(overlap, _write_block(stored[block], unchanged[block], snapshot))
            unchanged[block] = snapshot
        if stored is None:
            PROCESS.memmap_loss = (
                f"a function wrote to the numpy.memmap of {name}, but these writes do not reach "
                f"the file, because the workers of node {PROCESS.node} cannot open it. Workers can "
                "open it only on the script's machine, and only while the file exists. Return the "
                f"values instead. {_SCRATCH_HINT}"
            )
        elif self.place.file is not None:
            _touch(self.place.file[0])
        writers = (
            "several calls, or a call and the script, wrote {} to the same element of the "
            "numpy.memmap of {}. A call does not see what others write"
        )
        if overlap is _Overlap.DIFFERENT:
            PROCESS.memmap_conflict = (
                f"{writers.format('different values', name)}, so a write was lost. Give each call "
                f"its own elements, or return the values. {_SCRATCH_HINT}"
            )
        elif overlap is _Overlap.EQUAL:
            # This is harmless for a flag or a repeated call, which look just like a lost addition.
            warn(
                f"{writers.format('equal values', name)}, so an update such as += 1 is lost. Give "
                "each call its own elements"
            )

    def is_current(self, submitted_s: float) -> bool:
        """Return whether this copy is fresh enough for a call submitted at ``submitted_s``."""
        is_recent = submitted_s < self._refreshed_s <= time.time() < self._expires_s
        return is_recent and self._read_modified_ns() == self._modified_ns

    def refresh(self) -> None:
        """Update this copy from the file. The caller must first write back the copy's changes."""
        start_s = time.time()
        self._modified_ns = self._read_modified_ns()
        if (stored := self._map_file_rows()) is not None:
            data = self._as_rows(self._data)
            unchanged = self._as_rows(self._unchanged)
            for block in self._blocks:
                if not _are_equal(stored[block], unchanged[block]):
                    unchanged[block] = stored[block]
                    data[block] = unchanged[block]
        self._refreshed_s = start_s
        self._expires_s = start_s + (time.time() - start_s) / REFRESH_TIME_FRACTION

    def _list_modified_blocks(self) -> list[slice]:
        """Return the row blocks that might have been modified."""
        offsets = find_written_pages(self._data) if self._is_mapped else None
        if offsets is None:
            return self._blocks
        ends = numpy.concatenate((offsets, offsets + mmap.PAGESIZE - 1))
        numbers = ends.clip(0, self._data.nbytes - 1) // self._block_bytes
        return [self._blocks[number] for number in numpy.flatnonzero(numpy.bincount(numbers))]

    def _as_rows(self, array: Any) -> Any:
        """Return a view of ``array`` with its axes in this copy's memory order."""
        return numpy.atleast_1d((array.T if self._data.flags.fnc else array).squeeze())

    def _read_modified_ns(self) -> int | None:
        try:
            return None if self.place.file is None else os.stat(self.place.file[0]).st_mtime_ns
        except OSError:
            return None

    def _map_file_rows(self) -> Any:
        """Map the array's rows from the file. Return None if this process cannot write to it."""
        _, stamp, offset, strides = self.place
        try:
            if stamp is None or script_files.get_file_identity(stamp[0]) != stamp:
                return None
            with open(stamp[0], "r+b") as file:
                pages = mmap.mmap(file.fileno(), 0)
            stored: Any = numpy.ndarray(self._data.shape, self._data.dtype, pages, offset, strides)
        except (OSError, ValueError, TypeError):
            # ValueError and TypeError mean that the file has been truncated.
            return None
        return self._as_rows(stored)


_lock = threading.RLock()
_watched: list[_WatchedCopy] = []
_running_calls: set[object] = set()
_originals: weakref.WeakKeyDictionary[Any, mmap.mmap] = weakref.WeakKeyDictionary()
"""Maps each copy-on-write ``mmap`` to a second, unmodified mapping of the same file.

Each entry uses a file descriptor.
"""


def find_root(array: Any) -> Any:
    """Return the memmap or ``_CopyOwner`` that owns an array's memory, or None."""
    if array.base is None or not array.nbytes or array.dtype.hasobject:
        return None
    root = array
    while not isinstance(root, _CopyOwner):
        base = getattr(root, "base", None)
        if isinstance(root, numpy.memmap) and isinstance(base, mmap.mmap):
            break
        # Check isinstance first, because hasattr would make an ndarray build its whole interface
        # dict.
        if not (isinstance(base, numpy.ndarray) or hasattr(base, "__array_interface__")):
            return None
        root = base
    return root


def locate_in_file(array: Any, root: Any) -> ArrayLocation:
    """Return the file location of an array that is backed by the memmap ``root``."""
    name = os.fspath(root.filename or "")
    file = script_files.get_mapping_identity(root.base, root.ctypes.data, name)
    return ArrayLocation(
        name, file, root.offset + array.ctypes.data - root.ctypes.data, array.strides
    )


def find_location(array: Any) -> ArrayLocation | None:
    """Return the file location of a writable memmap or a view of one, or None for other arrays."""
    if not array.flags.writeable or (root := find_root(array)) is None:
        return None
    if not isinstance(root, _CopyOwner):
        return locate_in_file(array, root) if root.mode in ("r+", "w+") else None
    distance = array.ctypes.data - root.data.ctypes.data
    file_strides = _get_effective_strides(root.data.shape, root.place.strides)
    copy_strides = _get_effective_strides(root.data.shape, root.data.strides)
    if file_strides == copy_strides:
        return root.place._replace(offset=root.place.offset + distance, strides=array.strides)
    layouts = [(view.shape, view.strides, view.dtype) for view in (array, root.data)]
    is_whole = not distance and layouts[0] == layouts[1]
    return root.place if is_whole else root.place._replace(file=None)


def _get_effective_strides(shape: tuple[int, ...], strides: tuple[int, ...]) -> list[int]:
    return [stride for length, stride in zip(shape, strides, strict=True) if length > 1]


def reduce_array(array: Any) -> Any:
    """Reduce a writable memmap to a copy of its data and its location in the file."""
    place = find_location(array)
    assert place is not None
    return load_copy, (type(array), numpy.asarray(array).copy("A"), tuple(place))


def load_copy(kind: Any, data: Any, place: tuple[Any, ...]) -> Any:
    """Return a copy of a memmap that remembers its file location. Called during unpickling."""
    owner = _CopyOwner(data, ArrayLocation(*place))
    if PROCESS.is_worker:
        with _lock:
            _watched.append(_WatchedCopy(owner))
        PROCESS.write_memmaps = write_changes
        PROCESS.with_current_memmaps = refreshing_copies
    return numpy.ndarray(data.shape, data.dtype, numpy.asarray(owner), 0, data.strides).view(kind)


def write_changes() -> None:
    """Write the changes in all memmap copies to their files, and stop tracking unused copies."""
    with _lock:
        copies = [*_watched]
        _watched[:] = [copy for copy in copies if copy.owner() is not None]
        for copy in copies:
            copy.write_changes()


@contextlib.contextmanager
def refreshing_copies(submitted_s: float) -> Iterator[None]:
    """Wrap an executor call, first refreshing the memmap copies that persist between calls.

    The call then sees what the script wrote to the files before submitting it, and what workers
    have written.
    """
    call = object()
    with _lock:
        if not _running_calls:
            _refresh_copies(submitted_s)
        _running_calls.add(call)
    try:
        yield
    finally:
        _running_calls.remove(call)


def _refresh_copies(submitted_s: float) -> None:
    can_overlap = len({copy.place.file for copy in _watched}) < len(_watched)
    if can_overlap or any(copy.owner() is None for copy in _watched):
        write_changes()
    for copy in [*_watched]:
        if not copy.is_current(submitted_s):
            copy.write_changes()
            copy.refresh()


def _map_original(data: Any) -> Any:
    """Return the unmodified contents of a copy-on-write array via a second mapping, or None."""
    if (found := buffers.find_mapping(data)) is None:
        return None
    mapping, path, offset = found
    if mapping not in _originals:
        _originals[mapping] = buffers.map_file(path)
    return numpy.ndarray(data.shape, data.dtype, _originals[mapping], offset, data.strides)


def _write_block(target: Any, unchanged: Any, present: Any) -> _Overlap:
    """Write a block's modified elements, and return how they overlap with other writers'."""
    overlap = _Overlap.NONE
    for stored, old, new in zip(*map(_as_bits, (target, unchanged, present)), strict=True):
        changed = old != new
        if (shared := changed & (stored != old)).any():
            differs = (shared & (stored != new)).any()
            overlap = max(overlap, _Overlap.DIFFERENT if differs else _Overlap.EQUAL)
        numpy.copyto(stored, new, where=changed)
    return overlap


def _touch(path: str) -> None:
    """Update a file's modification time, to notify other workers of a write.

    Writing through a memory mapping does not always update it.
    """
    now_ns = time.time_ns()
    # If this fails, the other workers notice the write at their next refresh.
    with contextlib.suppress(OSError):
        try:
            os.utime(path, ns=(now_ns, now_ns))
        except PermissionError:
            # Only the file's owner can set an explicit timestamp.
            os.utime(path)


def _are_equal(first: Any, second: Any) -> bool:
    return all(map(numpy.array_equal, _as_bits(first), _as_bits(second)))


def _as_bits(array: Any) -> Iterator[Any]:
    """Yield a view of each field of an array, with a dtype that compares bit for bit."""
    if array.dtype.names:
        for name in array.dtype.names:
            yield from _as_bits(array[name])
    elif size := array.itemsize:
        yield array.view(f"u{size}" if size in (1, 2, 4, 8) else f"V{size}")
