"""Logs the current input record of a traced attempt, so that a crash can be attributed to it.

The trace is a small memory-mapped file. It survives any kind of process exit, and needs no system
call per record. The file is double-buffered: its two halves are written alternately, and the first
byte identifies the complete half. If the process dies during a write, the previous entry survives.

    byte 0: 0 = empty, 1 = first half, 2 = second half
    each half: length (2 bytes, big-endian), UTF-8 text
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from map_reduce.system import processes

_HALF_BYTES = 2048
_TEXT_BYTES_MAX = _HALF_BYTES - 2
_FILE_BYTES = 1 + 2 * _HALF_BYTES
_WHERE_CHARACTERS_MAX = 1000
_SEPARATOR = "\0"


class TraceEntry(NamedTuple):
    """A record or key that a worker has started to process."""

    phase: str  # "map" for a record, "reduce" for a key
    position: int
    begun_s: float  # start time on the awake_s clock
    where: str  # for example "line 17 of /data/a.txt"
    record: str  # the record's truncated repr, or "" if it is not available
    leaked_bytes: int = 0  # the memory that earlier keys have retained
    used_bytes: int = 0  # the worker's memory usage before the key
    call: str = ""  # as in ``Suspect``

    def text(self) -> str:
        where = self.where[:_WHERE_CHARACTERS_MAX].replace(_SEPARATOR, " ")
        numbers = map(str, (self.position, self.begun_s, self.leaked_bytes, self.used_bytes))
        return _SEPARATOR.join((self.phase, *numbers, self.call, where, self.record))

    @classmethod
    def parse(cls, text: str) -> TraceEntry | None:
        """Parse a string produced by :meth:`text`. Return None if the string is malformed."""
        parts = text.split(_SEPARATOR, 7)
        try:
            phase, position, begun_s, leaked, used, call, where, record = parts
            memory = int(leaked), int(used)
            return cls(phase, int(position), float(begun_s), where, record, *memory, call)
        except ValueError:
            return None


def track_leak(measure: Callable[[], int]) -> Iterator[tuple[int, int]]:
    """Yield the growth of the memory usage since the first step, and the usage itself, in bytes.

    The largest single increase does not count, because it can be a model that is loaded only once.
    """
    first = previous = measure()
    largest = 0
    while True:
        current = measure()
        largest = max(largest, current - previous)
        previous = current
        yield current - first - largest, current


class TraceWriter:
    """Writes the trace file from inside the worker process."""

    def __init__(self, path: Path) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            os.ftruncate(descriptor, _FILE_BYTES)
            self._pages = mmap.mmap(descriptor, _FILE_BYTES)
        finally:
            os.close(descriptor)
        self._half = 1

    def write(self, text: str) -> None:
        """Replace the current entry with ``text``, truncating it if necessary."""
        data = text.encode("utf-8", "replace")[:_TEXT_BYTES_MAX]
        start = 1 + self._half * _HALF_BYTES
        self._pages[start : start + 2] = len(data).to_bytes(2, "big")
        self._pages[start + 2 : start + 2 + len(data)] = data
        self._pages[0] = self._half + 1
        self._half = 1 - self._half

    def close(self) -> None:
        self._pages.close()


def read_trace(path: Path) -> str:
    """Return the last complete entry of a trace file, or "" if the file is empty or missing."""
    try:
        # User code may have replaced the file, for example with a symlink or a FIFO.
        descriptor = processes.open_untrusted(path)
    except OSError:
        # The attempt was not traced, or it died before creating the file.
        return ""
    try:
        pages = os.read(descriptor, _FILE_BYTES + 1)
    except OSError:
        return ""
    finally:
        os.close(descriptor)
    if len(pages) != _FILE_BYTES or pages[0] not in (1, 2):
        return ""
    start = 1 + (pages[0] - 1) * _HALF_BYTES
    length = int.from_bytes(pages[start : start + 2], "big")
    return pages[start + 2 : start + 2 + length].decode("utf-8", "replace")
