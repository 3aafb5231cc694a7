"""Finds the files that user code has left open for writing, and flushes or closes them.

A *writer* is a file object that is open for writing, or an object with a finalizer that holds a
writer, such as a ``ZipFile``. Other objects with finalizers are left alone, because they can be
copies of the script's objects, which the script finalizes itself.

Only the garbage collector knows all objects, and a search takes time in proportion to their number.
So a worker searches only if it has a file descriptor that it did not have at the previous search.
"""

from __future__ import annotations

import gc
import io
import os
import stat
import sys
import time
import weakref
from collections.abc import Collection, Iterable
from pathlib import Path
from types import FrameType, FunctionType, ModuleType
from typing import Any

from map_reduce.errors import FunctionError
from map_reduce.system.files import file_identity, list_written_files

SEARCH_FRACTION_MAX = 0.02
"""Maximum fraction of the time that is spent on searches while calls are running."""

PARTS_MAX = 2000
"""Maximum number of objects that are inspected in one ``per_worker`` value."""

_ARCHIVE_CLASSES = frozenset({"ZipFile", "Wave_write", "ParquetWriter"})
"""The writers that are not file objects, and write an index or a header when they are closed."""

_PLAIN_TYPES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO)


class OpenFiles:
    """The files that a worker has opened for writing since this object was created.

    Args:
        folder: the worker's private folder. The files in it belong to this library.

    Attributes:
        may_exist: whether a writer can have been open at the last :meth:`flush`.
        holds_data: whether one of the writers completes its file only when it is closed.
    """

    def __init__(self, folder: Path) -> None:
        self.may_exist = False
        self.holds_data = False
        self._folder = str(folder)
        self._own = self._searched = _identify_written_files()
        self._plain: list[weakref.ref[Any]] = []
        self._next_search_s = 0.0

    def flush(self, *, has_calls: bool) -> None:
        """Flush the plain files, so that their data survives this process.

        Args:
            has_calls: whether calls are running, which can have files open for a moment.

        Raises:
            FunctionError: a file cannot be written.
        """
        current = _identify_written_files()
        if current != self._searched:
            start_s = time.monotonic()
            if has_calls and start_s < self._next_search_s:
                self.may_exist = True
            else:
                self._search(has_calls)
                self._searched = current
                self._next_search_s = start_s + (time.monotonic() - start_s) / SEARCH_FRACTION_MAX
        for reference in self._plain:
            if (file := reference()) is not None:
                _flush(file)

    def _search(self, has_calls: bool) -> None:
        writers = self.list_writers()
        self._plain = [weakref.ref(writer) for writer in writers if _is_plain(writer)]
        self.may_exist = bool(writers)
        if not has_calls:
            self.holds_data = any(map(_is_incomplete, writers))

    def has_descriptors(self) -> bool:
        """Return whether a local file is open for writing. This is much faster than a search."""
        return not _identify_written_files() <= self._own

    def list_writers(self) -> list[Any]:
        """Return the writers, each before those that it holds."""
        objects = gc.get_objects()
        kinds = {id(kind): kind for kind in map(type, objects)}
        finalized = {key for key, kind in kinds.items() if has_finalizer(kind)}
        candidates = [one for one in objects if id(type(one)) in finalized]
        is_writer: dict[int, bool] = {}
        inner_first = []

        def visit(one: Any) -> bool:
            if id(one) not in is_writer:
                is_writer[id(one)] = False
                held = [visit(part) for part in _list_parts(one)]
                is_writer[id(one)] = self._is_user_file(one) if _is_file(one) else any(held)
                is_writer[id(one)] |= _is_open_parquet_file(one)
                if is_writer[id(one)]:
                    inner_first.append(one)
            return is_writer[id(one)]

        for candidate in candidates:
            visit(candidate)
        return inner_first[::-1]

    def _is_user_file(self, file: Any) -> bool:
        """Return whether a file object is open for writing, and others can read its data."""
        if isinstance(file, io.BytesIO | io.StringIO) or file is sys.stdout or file is sys.stderr:
            return False
        try:
            if file.closed or not file.writable():
                return False
        except (ValueError, AttributeError):
            # The file is detached from its buffer, or its constructor has failed.
            return False
        try:
            status = os.fstat(file.fileno())
        except (OSError, ValueError):
            # A remote file has no descriptor. Neither has a wrapper around a buffer in memory.
            return all(map(self._is_user_file, filter(_is_file, _list_parts(file))))
        is_own = file_identity(status) in self._own
        is_own |= str(getattr(file, "name", "")).startswith(self._folder)
        return stat.S_ISREG(status.st_mode) and status.st_nlink > 0 and not is_own


def close_writer(writer: Any) -> None:
    """Finalize a writer as Python does at its exit, but raise any error."""
    if _is_file(writer):
        writer.close()
    else:
        writer.__del__()


def can_buffer_data(value: Any) -> bool:
    """Return whether an object, or one that it contains, can save data when it is finalized.

    The finalizers of installed packages do not count, because they close connections and clients.
    """
    # Imported lazily, because only a write needs it.
    from map_reduce.pickling.ownership import is_user_class

    found = [value]
    seen = {id(value)}
    for one in found:
        kind = type(one)
        if issubclass(kind, type | ModuleType | FunctionType | FrameType):
            continue
        if has_finalizer(kind) and (
            _is_named(one, {*_ARCHIVE_CLASSES, "Popen", "AbstractBufferedFile"})
            or any("__del__" in vars(base) and is_user_class(base) for base in kind.__mro__)
        ):
            return True
        for part in gc.get_referents(one)[: PARTS_MAX - len(found)]:
            if id(part) not in seen:
                seen.add(id(part))
                found.append(part)
    return False


def has_finalizer(kind: type) -> bool:
    """Return whether a class has ``__del__``. Generators do not count, and no user code runs."""
    is_suspended_code = kind.__name__ in ("generator", "coroutine", "async_generator")
    return not is_suspended_code and any("__del__" in vars(base) for base in kind.__mro__)


def _identify_written_files() -> set[tuple[int, int]]:
    return {file_identity(status) for status in list_written_files()}


def _is_file(one: Any) -> bool:
    # isinstance() would read __class__, which runs the code of lazy proxies.
    return issubclass(type(one), io.IOBase)


def _list_parts(one: Any) -> Iterable[Any]:
    """Return an object's attributes that have finalizers."""
    parts = gc.get_referents(one)
    parts += gc.get_referents(*(part for part in parts if type(part) is dict))
    return [part for part in parts if hasattr(type(part), "__del__") and has_finalizer(type(part))]


def _is_named(one: Any, names: Collection[str]) -> bool:
    return any(base.__name__ in names for base in type(one).__mro__)


def _is_open_parquet_file(one: Any) -> bool:
    # Arrow's own files are not file objects with finalizers.
    state = vars(one) if _is_named(one, ["ParquetWriter"]) else {}
    return bool(state.get("is_open")) and state.get("file_handle") is not None


def _is_incomplete(writer: Any) -> bool:
    """Return whether a writer's file is complete only after the writer is closed."""
    if _is_file(writer):
        return not _is_plain(writer) and type(writer).__module__ != "tempfile"
    return _is_named(writer, _ARCHIVE_CLASSES)


def _is_plain(writer: Any) -> bool:
    """Return whether a writer's file is complete after a flush, unlike a compressed file."""
    return type(writer) in _PLAIN_TYPES and all(map(_is_plain, _list_parts(writer)))


def _flush(file: Any) -> None:
    try:
        file.flush()
    except ValueError:
        # User code has closed the file or detached its buffer, and both of these flush it.
        return
    except OSError as error:
        raise FunctionError(
            f"the file {file.name!r}, which a function keeps open, cannot be written: {error}"
        ) from error
