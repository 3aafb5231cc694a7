"""Stores the values of large keys in a file, and keeps them the same objects for user code.

Values are pickled in *pieces*, and a few pieces are in memory at a time. Reading a piece creates
its values anew. Mutable values (dicts, lists, objects) must behave as in a list all the same, so a
piece that leaves memory is treated like this:

- If its values have changed, it is written again.
- Values that user code still holds (``values_in_use.py``) are *pinned*: they stay in memory, and
  take their places whenever the piece is read. From time to time the pins are checked, and released
  values go back to the file.

Sorting writes the values to another file. Pinned values are in both. Of the others there are two
*versions*, and a change of one cannot reach the other. So from then on, reading the other version
is an error.

Values outlive the call of reduce: they can be part of its result, or be kept. So a file has no
name, and is deleted with the last object that reads it.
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
    can_change,
    objects_in_use,
    positions_with,
)
from map_reduce.system.files import read_at

PIECES_KEPT = 8
"""How many pieces are in memory, for all keys of a partition."""

REFERENCE_BYTES = 8


class _Storage:
    """A file without a name, which is created with the first data."""

    def __init__(self, folder: Path) -> None:
        self.bytes = 0
        self._folder = folder
        self._file: BinaryIO | None = None
        self._process = os.getpid()

    @property
    def is_writable(self) -> bool:
        """False in a fork by user code, since a file has one writer."""
        return os.getpid() == self._process

    def write(self, data: bytes) -> tuple[int, int]:
        """Append data. Returns its offset and length. Raises OSError."""
        if self._file is None:
            from tempfile import TemporaryFile  # late: few tasks need it

            self._file = TemporaryFile(dir=self._folder)  # noqa: SIM115  see __del__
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
    """The identity of some stored values, as opposed to their sorted copies.

    Attributes:
        copies: the other versions of these values.
        is_stale: whether values were changed in one of those.
    """

    __slots__ = ("copies", "is_stale")

    def __init__(self) -> None:
        self.copies: set[ValuesVersion] = set()
        self.is_stale = False

    def copy_from(self, source: ValuesVersion) -> None:
        """Note that this version has copies of the source's values."""
        for other in {source, *source.copies} - {self}:
            other.copies.add(self)
            self.copies.add(other)


class ValuePiece:
    """Some values that are pickled together.

    Attributes:
        place: the offset and length of the pickle.
        pinned: the values that stay in memory, by position; or the list of all of them.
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
        """Return new objects of the values in the file. Raises OSError."""
        values: list[Any] = load(self.storage.read(*self.place), "values of a key")[0]
        return values

    def current(self) -> list[Any]:
        """Return the values, with the pinned ones in their places. Raises OSError."""
        if isinstance(self.pinned, list):
            return self.pinned
        values = self.stored()
        for position, value in self.pinned.items():
            values[position] = value
        return values


class PieceCache:
    """The pieces that are in memory. User code can read them in several threads.

    Args:
        bound_bytes: how much memory the process can use before it spills.

    Attributes:
        references_left: how many more items the plain lists under the values can have together
            (``disk_list.py``).
    """

    def __init__(self, bound_bytes: int) -> None:
        self.references_left = bound_bytes // 2 // REFERENCE_BYTES
        self.lock = threading.RLock()
        self._loaded: dict[ValuePiece, list[Any]] = {}  # oldest first
        self._had_pins: set[ValuePiece] = set()  # of the loaded ones
        self._with_pins: dict[ValuePiece, None] = {}
        self._pins = 0
        self._pins_max = PIECES_KEPT
        self._singletons: Objects = {}

    def read(self, piece: ValuePiece, positions: Any) -> Any:
        """Return the piece's value at a position, or its values in a slice.

        Raises:
            OSError: the file cannot be read or written.
            RuntimeError: the values were changed in another version.
        """
        with self.lock:
            values = self._loaded.get(piece)
            if values is None:
                self._find_changes_of_copies(piece.version)
            _check_current(piece.version)
            return (self._load(piece) if values is None else values)[positions]

    def peek(self, piece: ValuePiece, positions: Any) -> Any:
        """Like :meth:`read`, for a reader that keeps no values and after :meth:`flush`."""
        with self.lock:
            _check_current(piece.version)
            return (self._loaded.get(piece) or piece.current())[positions]

    def flush(self) -> Objects:
        """Drop all pieces from memory. Returns the values that are pinned. Raises OSError."""
        with self.lock:
            while self._loaded:
                self._drop_oldest()
            pinned = (value for piece in self._with_pins for value in piece.pinned_values())
            return {id(value): value for value in pinned}

    def pin(self, piece: ValuePiece, values: list[Any], positions: list[int]) -> None:
        """Keep the values at these positions in memory until user code has released them."""
        self._set_pins(piece, values, positions)
        if self._pins > self._pins_max:
            self._release_pins()

    def _load(self, piece: ValuePiece) -> list[Any]:
        while len(self._loaded) >= PIECES_KEPT:
            self._drop_oldest()
        self._loaded[piece] = values = piece.current()
        if piece.pinned:
            self._had_pins.add(piece)
            self._set_pins(piece, values, [])
        return values

    def _drop_oldest(self) -> None:
        piece, values = next(iter(self._loaded.items()))
        if can_change(values):
            self._mark_copies_if_changed(piece, values)
            self.pin(piece, values, self._save(piece, values))
        del self._loaded[piece]
        self._had_pins.discard(piece)

    def _save(self, piece: ValuePiece, values: list[Any]) -> list[int]:
        """Write the values if they have changed. Returns the positions of those to pin."""
        data = _try_to_pickle(values)
        if data is None:
            return list(range(len(values)))
        if data != piece.storage.read(*piece.place):
            if not piece.storage.is_writable:
                return list(range(len(values)))
            piece.place = piece.storage.write(data)
        in_use = objects_in_use(values)
        if not in_use.keys() <= self._singletons.keys():
            # What a new copy shares with others is pickled by name, and needs no pin.
            self._singletons.update(objects_in_use(piece.stored()))
        unique = {key: item for key, item in in_use.items() if key not in self._singletons}
        return positions_with(unique, values)

    def _set_pins(self, piece: ValuePiece, values: list[Any], positions: list[int]) -> None:
        self._pins += len(positions) - len(piece.pinned)
        is_whole = len(positions) == len(values)
        piece.pinned = values if is_whole else {at: values[at] for at in positions}
        if positions:
            self._with_pins[piece] = None
        else:
            self._with_pins.pop(piece, None)

    def _release_pins(self) -> None:
        for piece in list(self._with_pins):
            pinned = piece.pinned
            in_use = objects_in_use(pinned if isinstance(pinned, list) else pinned.values())
            if len(positions_with(in_use, piece.pinned_values())) < len(pinned):
                del pinned, in_use  # their references would count as those of user code
                values = piece.current()
                self._set_pins(piece, values, [])
                self._set_pins(piece, values, self._save(piece, values))
        self._pins_max = 2 * self._pins + PIECES_KEPT

    def _find_changes_of_copies(self, version: ValuesVersion) -> None:
        for piece, values in self._loaded.items():
            if piece.version in version.copies and can_change(values):
                self._mark_copies_if_changed(piece, values)

    def _mark_copies_if_changed(self, piece: ValuePiece, values: list[Any]) -> None:
        """A piece with pins is left out: a change of a pinned value reaches all versions."""
        current = [copy for copy in piece.version.copies if not copy.is_stale]
        if not current or piece in self._had_pins:
            return
        data = _try_to_pickle(values)
        if data != piece.storage.read(*piece.place) and data != _try_to_pickle(piece.stored()):
            for copy in current:
                copy.is_stale = True


class ValueFile:
    """A file for the values of all keys of a partition that have too many.

    Args:
        folder: the folder where it is created with the first values.
        bound_bytes: how much memory the process can use before it spills.
    """

    def __init__(self, folder: Path, bound_bytes: int = sys.maxsize) -> None:
        self.cache = PieceCache(bound_bytes)
        self._folder = folder
        self._storage = _Storage(folder)

    @property
    def bytes(self) -> int:
        return self._storage.bytes

    def sibling(self) -> ValueFile:
        """Return an empty file that shares this one's cache."""
        file = ValueFile(self._folder)
        file.cache = self.cache
        return file

    def of_this_process(self) -> ValueFile:
        """Return the file to write to: a new one in a fork by user code."""
        return self if self._storage.is_writable else self.sibling()

    def write(
        self, values: list[Any], version: ValuesVersion, pinned: Container[int] = ()
    ) -> ValuePiece:
        """Write a piece.

        Args:
            pinned: the ids of the values that user code may hold.

        Raises:
            OSError: the values cannot be written.
            Exception: whatever user classes raise on being pickled.
        """
        data = dump_lists(values)
        with self.cache.lock:
            piece = ValuePiece(self._storage, data, version)
            if pinned and can_change(values):
                positions = [at for at, value in enumerate(values) if id(value) in pinned]
                self.cache.pin(piece, values, positions)
        return piece


def _try_to_pickle(values: list[Any]) -> bytes | None:
    try:
        return dump_lists(values)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  user code has put something into a value that does not pickle
        return None


def _check_current(version: ValuesVersion) -> None:
    if version.is_stale:
        raise RuntimeError(
            "this key has too many values for memory, so a sorted copy of the list has copies of "
            "the values. They were changed in one list, and the other one does not have the "
            "change: use only one of the lists, or sorted(values) if that fits in memory"
        )
