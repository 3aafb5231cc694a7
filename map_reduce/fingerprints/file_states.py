"""Describes the state of a file or a folder, and finds out later whether it has changed.

A *stamp* of sizes and times proves cheaply that nothing has changed. If it differs, as in a fresh
checkout, the digest of the content decides.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from typing import NamedTuple

from map_reduce.fingerprints.declared_files import digest_file
from map_reduce.fingerprints.plain import digest_literal
from map_reduce.messages.call_cache import FileRole, FileState
from map_reduce.system.files import changed_at_ns

DIGESTED_BYTES_MAX = 32 << 20
"""Default size up to which content is compared. A call may read only the header of a large file."""

FOLDER_ENTRIES_MAX = 200_000
"""Number of entries beyond which a folder always counts as changed. They take about a second."""

TICK_NS, COARSE_TICK_NS = 20_000_000, 2_000_000_000
"""The time in which two writes can get one timestamp: usually, and if it has only whole seconds."""

MISSING = b""
UNTRUSTED = b"untrusted"
"""A stamp that equals no later one, so that only the content can show that nothing has changed."""

_Entry = tuple[str, int, int] | str
"""A file's name, size and modification time, or the relative path of a folder."""


class _Status(NamedTuple):
    """The metadata of a file, or of everything in a folder."""

    entries: tuple[_Entry, ...] | None
    size_bytes: int
    modified_ns: int
    changed_ns: int


def read_state(path: str, role: FileRole, bytes_max: int = DIGESTED_BYTES_MAX) -> FileState:
    """Return the current state of a path.

    Args:
        bytes_max: the size up to which the content is digested.
    """
    encoded = os.fsencode(path)
    if role == FileRole.LISTED:
        return FileState(encoded, _digest_listing(path), b"", role)
    if (status := _read_status(path)) is None:
        return FileState(encoded, MISSING, b"", role)
    if len(status.entries or ()) > FOLDER_ENTRIES_MAX:
        return FileState(encoded, UNTRUSTED, b"", role)
    content = _digest_content(path, status) if status.size_bytes <= bytes_max else b""
    is_untrusted = content and _is_recent(status)
    return FileState(encoded, UNTRUSTED if is_untrusted else _stamp(status, content), content, role)


def has_changed(state: FileState) -> bool:
    """Return whether a path differs from its recorded state, as this process sees it."""
    path = os.fsdecode(state.path)
    if state.role == FileRole.LISTED:
        return _digest_listing(path) != state.stamp
    if (status := _read_status(path)) is None:
        return state.stamp != MISSING
    if _stamp(status, state.content) == state.stamp:
        return False
    return not state.content or _digest_content(path, status) != state.content


def is_same_file(state: FileState) -> bool:
    """Return whether a path has its recorded timestamps, unlike a copy on another machine."""
    status = _read_status(os.fsdecode(state.path))
    return status is not None and _stamp(status, state.content) == state.stamp


def find_changed(states: Iterable[FileState]) -> FileState | None:
    """Return the first state that no longer holds, or None."""
    return next(filter(has_changed, states), None)


def is_changed_since(path: str, time_ns: int) -> bool:
    """Return whether a file, or a file in a folder, has been written after a time."""
    return (status := _read_status(path)) is not None and status.changed_ns >= time_ns


def read_change_time_ns(state: FileState) -> int:
    """Return when a state's path was last changed, or 0 if it is missing."""
    path = os.fsdecode(state.path)
    try:
        # A link that was redirected is newer than its target.
        own = os.lstat(path), os.stat(path)
    except (OSError, ValueError):
        return 0
    times = [changed_at_ns(one) or one.st_mtime_ns for one in own]
    if state.role != FileRole.LISTED and (status := _read_status(path)) is not None:
        times.append(status.changed_ns or status.modified_ns)
    return max(times)


def _stamp(status: _Status, content: bytes) -> bytes:
    of_file = status.size_bytes, status.modified_ns
    stamped = of_file if status.entries is None else [*status.entries]
    # The change time reveals a replacement with the same size and time. But chmod and a new link
    # change it too, so it counts only if the content can be compared.
    return digest_literal((stamped, status.changed_ns) if content else stamped)


def _is_recent(status: _Status) -> bool:
    latest_ns = max(status.modified_ns, status.changed_ns)
    return time.time_ns() - latest_ns < (TICK_NS if latest_ns % 10**9 else COARSE_TICK_NS)


def _read_status(path: str) -> _Status | None:
    """Return None unless the path is a regular file or a folder."""
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return None
    # SQLite's write-ahead log exists while any process is connected, even if that only reads.
    if not status.st_size and path.endswith("-wal"):
        return None
    if stat.S_ISREG(status.st_mode):
        return _Status(None, status.st_size, status.st_mtime_ns, changed_at_ns(status))
    if not stat.S_ISDIR(status.st_mode):
        return None
    found = [*islice(_iter_entries(path), FOLDER_ENTRIES_MAX + 1)]
    files = [status for _, status in found if status is not None]
    return _Status(
        tuple(entry for entry, _ in found),
        sum(one.st_size for one in files),
        max((one.st_mtime_ns for one in files), default=0),
        max(map(changed_at_ns, files), default=0),
    )


def _iter_entries(folder: str) -> Iterator[tuple[_Entry, os.stat_result | None]]:
    for parent, folders, names in os.walk(folder):
        folders.sort()
        yield os.path.relpath(parent, folder), None
        for name in sorted(names):
            # A file that has just been deleted is not part of the folder.
            with suppress(OSError):
                status = os.stat(os.path.join(parent, name))
                yield (name, status.st_size, status.st_mtime_ns), status


def _digest_listing(folder: str) -> bytes:
    try:
        return digest_literal(sorted({*os.listdir(folder)} - {"__pycache__"}))
    except (OSError, ValueError):
        return MISSING


def _digest_content(path: str, status: _Status) -> bytes:
    """Return the digest of a file's or a folder's content, or b"" if it cannot be read."""
    digest = _digest_version.__wrapped__ if _is_recent(status) else _digest_version
    return digest(os.path.abspath(path), status)


@lru_cache(maxsize=1024)
def _digest_version(path: str, status: _Status) -> bytes:
    """``status`` also identifies the version among the memoized results."""
    try:
        if status.entries is None:
            return _digest_file(path, status.size_bytes)
        parts: list[object] = []
        parent = ""
        for entry in status.entries:
            if isinstance(entry, str):
                parts.append(parent := entry)
            else:
                parts += entry[0], _digest_file(os.path.join(path, parent, entry[0]), entry[1])
    except OSError:
        return b""
    return digest_literal(parts)


def _digest_file(path: str, size_bytes: int) -> bytes:
    # Files in /proc claim to be empty, and reading them can block or consume their data.
    return digest_file(path) if size_bytes else b"empty"
