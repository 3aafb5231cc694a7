"""Stores the values of large groups in a file, while preserving their identity for user code.

Values are pickled in *chunks*, of which only a few are in memory at a time. Loading a chunk creates
new objects. Mutable values (dicts, lists, instances) must still behave as they would in a list, so
evicting a chunk works as follows:

- If its values have changed, the chunk is written again.
- Values that user code still references (``values_in_use.py``) are *pinned*: they stay in memory,
  and replace their stored copies whenever the chunk is loaded. Pins are checked periodically, and
  values that are no longer referenced are written back to the file.

Sorting writes the values to another file. Pinned values are shared by both files. All other values
then exist in two *versions*, and a change to one version cannot be propagated to the other. After
such a change, reading the other version raises an error.

Values can outlive the reduce call, because user code can return or store them. The file is
therefore anonymous, and is deleted with the last object that reads from it.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Container
from pathlib import Path
from typing import Any, BinaryIO

from map_reduce.execution.shuffle.serialization import dump_lists, load
from map_reduce.execution.shuffle.values_in_use import (
    Objects,
    find_indices_containing,
    has_mutable_values,
    objects_in_use,
)
from map_reduce.system.files import read_at

CACHED_CHUNKS_MAX = 8
"""Maximum number of chunks in memory, across all keys of a partition."""

REFERENCE_BYTES = 8


class _Storage:
    """An anonymous, append-only temporary file, which is created on the first write."""

    def __init__(self, folder: Path) -> None:
        self.bytes = 0
        self._folder = folder
        self._file: BinaryIO | None = None
        self._process = os.getpid()

    @property
    def is_writable(self) -> bool:
        """Whether this process owns the file. A child that user code has forked must not write."""
        return os.getpid() == self._process

    def write(self, data: bytes) -> tuple[int, int]:
        """Append data, and return its offset and length. Raises OSError."""
        if self._file is None:
            # Imported lazily, because few tasks need it.
            from tempfile import TemporaryFile

            self._file = TemporaryFile(dir=self._folder)  # noqa: SIM115  closed in __del__
        self._file.write(data)
        self._file.flush()
        self.bytes += len(data)
        return self.bytes - len(data), len(data)

    def read(self, offset: int, length: int) -> bytes:
        assert self._file is not None
        return read_at(self._file.fileno(), length, offset)

    def __del__(self) -> None:
        if self._file is not None:
            self._file.close()


class ValuesVersion:
    """A token that distinguishes a set of stored values from their sorted copies.

    Attributes:
        copies: the other versions of the same values.
        is_stale: whether values were modified in one of the other versions.
    """

    __slots__ = ("copies", "is_stale")

    def __init__(self) -> None:
        self.copies: set[ValuesVersion] = set()
        self.is_stale = False

    def copy_from(self, source: ValuesVersion) -> None:
        """Record that this version holds copies of the values of ``source``."""
        for other in {source, *source.copies} - {self}:
            other.copies.add(self)
            self.copies.add(other)


class ValueChunk:
    """A chunk of values that are stored as one pickle.

    Attributes:
        place: the offset and length of the pickle in the file.
        pinned: the values that stay in memory, by index. A list if all values are pinned.
    """

    __slots__ = ("pinned", "place", "storage", "version")

    def __init__(self, storage: _Storage, data: bytes, version: ValuesVersion) -> None:
        self.storage = storage
        self.place = storage.write(data)
        self.version = version
        self.pinned: dict[int, Any] | list[Any] = {}

    def pinned_values(self) -> list[Any]:
        return self.pinned if isinstance(self.pinned, list) else list(self.pinned.values())

    def stored(self) -> list[Any]:
        """Unpickle fresh copies of the values from the file. Raises OSError."""
        values: list[Any] = load(self.storage.read(*self.place), "values of a key")[0]
        return values

    def current(self) -> list[Any]:
        """Return the values, with pinned objects replacing their stored copies. Raises OSError."""
        if isinstance(self.pinned, list):
            return self.pinned
        values = self.stored()
        for position, value in self.pinned.items():
            values[position] = value
        return values


class ValueChunkCache:
    """A cache of the loaded chunks. It is thread-safe, because user code can read from any thread.

    Args:
        bound_bytes: the number of bytes that the process can use before it spills.

    Attributes:
        references_left: the remaining budget of placeholder items for all ``DiskListValues``
            objects together (see ``disk_list.py``).
    """

    def __init__(self, bound_bytes: int) -> None:
        self.references_left = bound_bytes // 2 // REFERENCE_BYTES
        self.lock = threading.RLock()
        self._loaded: dict[ValueChunk, list[Any]] = {}  # oldest first
        # The loaded chunks that had pinned values when they were loaded.
        self._had_pins: set[ValueChunk] = set()
        self._with_pins: dict[ValueChunk, None] = {}
        self._pins = 0
        self._pins_max = CACHED_CHUNKS_MAX
        self._singletons: Objects = {}

    def read(self, chunk: ValueChunk, positions: Any) -> Any:
        """Return the chunk's value at an index, or its values in a slice.

        Raises:
            OSError: the file cannot be read or written.
            RuntimeError: the values were modified in another version.
        """
        with self.lock:
            values = self._loaded.get(chunk)
            if values is None:
                self._mark_changed_copies(chunk.version)
            _check_not_stale(chunk.version)
            return (self._load(chunk) if values is None else values)[positions]

    def peek(self, chunk: ValueChunk, positions: Any) -> Any:
        """Read like :meth:`read`, but without caching the chunk.

        Call :meth:`flush` first. The caller must not retain the values.
        """
        with self.lock:
            _check_not_stale(chunk.version)
            return (self._loaded.get(chunk) or chunk.current())[positions]

    def flush(self) -> Objects:
        """Evict all chunks from memory, and return the pinned values. Raises OSError."""
        with self.lock:
            while self._loaded:
                self._evict_oldest()
            pinned = (value for chunk in self._with_pins for value in chunk.pinned_values())
            return {id(value): value for value in pinned}

    def pin(self, chunk: ValueChunk, values: list[Any], positions: list[int]) -> None:
        """Pin the values at these indices in memory until user code no longer references them."""
        self._set_pins(chunk, values, positions)
        if self._pins > self._pins_max:
            self._release_pins()

    def _load(self, chunk: ValueChunk) -> list[Any]:
        while len(self._loaded) >= CACHED_CHUNKS_MAX:
            self._evict_oldest()
        self._loaded[chunk] = values = chunk.current()
        if chunk.pinned:
            self._had_pins.add(chunk)
            self._set_pins(chunk, values, [])
        return values

    def _evict_oldest(self) -> None:
        chunk, values = next(iter(self._loaded.items()))
        if has_mutable_values(values):
            self._mark_copies_if_changed(chunk, values)
            self.pin(chunk, values, self._save(chunk, values))
        del self._loaded[chunk]
        self._had_pins.discard(chunk)

    def _save(self, chunk: ValueChunk, values: list[Any]) -> list[int]:
        """Write the chunk back if it has changed, and return the indices of the values to pin."""
        data = _try_to_pickle(values)
        if data is None:
            return list(range(len(values)))
        if data != chunk.storage.read(*chunk.place):
            if not chunk.storage.is_writable:
                return list(range(len(values)))
            chunk.place = chunk.storage.write(data)
        in_use = objects_in_use(values)
        if not in_use.keys() <= self._singletons.keys():
            # If even a freshly unpickled copy shares an object with other code, that object is
            # pickled by name. It keeps its identity without a pin.
            self._singletons.update(objects_in_use(chunk.stored()))
        unique = {key: item for key, item in in_use.items() if key not in self._singletons}
        return find_indices_containing(unique, values)

    def _set_pins(self, chunk: ValueChunk, values: list[Any], positions: list[int]) -> None:
        self._pins += len(positions) - len(chunk.pinned)
        is_whole = len(positions) == len(values)
        chunk.pinned = values if is_whole else {at: values[at] for at in positions}
        if positions:
            self._with_pins[chunk] = None
        else:
            self._with_pins.pop(chunk, None)

    def _release_pins(self) -> None:
        for chunk in list(self._with_pins):
            pinned = chunk.pinned
            in_use = objects_in_use(pinned if isinstance(pinned, list) else pinned.values())
            if len(find_indices_containing(in_use, chunk.pinned_values())) < len(pinned):
                # Drop our own references, which would otherwise be mistaken for those of user code.
                del pinned, in_use
                values = chunk.current()
                self._set_pins(chunk, values, [])
                self._set_pins(chunk, values, self._save(chunk, values))
        self._pins_max = 2 * self._pins + CACHED_CHUNKS_MAX

    def _mark_changed_copies(self, version: ValuesVersion) -> None:
        for chunk, values in self._loaded.items():
            if chunk.version in version.copies and has_mutable_values(values):
                self._mark_copies_if_changed(chunk, values)

    def _mark_copies_if_changed(self, chunk: ValueChunk, values: list[Any]) -> None:
        """Mark the other versions as stale if the chunk's values were modified.

        Chunks that had pins are skipped, because all versions see a change to a pinned value.
        """
        current = [copy for copy in chunk.version.copies if not copy.is_stale]
        if not current or chunk in self._had_pins:
            return
        data = _try_to_pickle(values)
        if data != chunk.storage.read(*chunk.place) and data != _try_to_pickle(chunk.stored()):
            for copy in current:
                copy.is_stale = True


class ValueFile:
    """A file that stores the values of all oversized groups of a partition.

    Args:
        folder: the folder in which the file is created on the first write.
        bound_bytes: the number of bytes that the process can use before it spills.
    """

    def __init__(self, folder: Path, bound_bytes: int = sys.maxsize) -> None:
        self.cache = ValueChunkCache(bound_bytes)
        self._folder = folder
        self._storage = _Storage(folder)

    @property
    def bytes(self) -> int:
        return self._storage.bytes

    def create_sibling(self) -> ValueFile:
        """Return a new, empty file that shares this file's chunk cache."""
        file = ValueFile(self._folder)
        file.cache = self.cache
        return file

    def writable_file(self) -> ValueFile:
        """Return a writable file: this one, or a new one if user code has forked the process."""
        return self if self._storage.is_writable else self.create_sibling()

    def write(
        self, values: list[Any], version: ValuesVersion, pinned: Container[int] = ()
    ) -> ValueChunk:
        """Write the values to the file as one chunk.

        Args:
            pinned: the ids of the values that user code might still reference.

        Raises:
            OSError: the values cannot be written.
            Exception: any exception from pickling a user's class.
        """
        data = dump_lists(values)
        with self.cache.lock:
            chunk = ValueChunk(self._storage, data, version)
            if pinned and has_mutable_values(values):
                positions = [at for at, value in enumerate(values) if id(value) in pinned]
                self.cache.pin(chunk, values, positions)
        return chunk


def _try_to_pickle(values: list[Any]) -> bytes | None:
    try:
        return dump_lists(values)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  user code can store an unpicklable object in a value
        return None


def _check_not_stale(version: ValuesVersion) -> None:
    if version.is_stale:
        raise RuntimeError(
            "this key has too many values for memory, so a sorted copy of the list has copies of "
            "the values. They were changed in one list, and the other one does not have the "
            "change: use only one of the lists, or sorted(values) if that fits in memory"
        )
