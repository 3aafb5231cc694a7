"""Records which input record a traced attempt is at, so that its crash can be explained.

The trace is a small file in shared memory pages. It outlives the process, however that ends, and
needs no system call for each record. Its two halves are written in turn, and one byte says which
of them is complete. So if the process dies while it writes, the previous text is still there.

    byte 0: 0 nothing yet, 1 first half, 2 second half
    halves: length (2 bytes, big-endian), UTF-8 text
"""

from __future__ import annotations

import mmap
import os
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

    phase: str  # "map", or "reduce" for a key
    position: int
    begun_s: float  # by ``awake_s``
    where: str  # for example "line 17 of /data/a.txt"
    record: str  # its shortened repr; "" if there is none (yet)

    def text(self) -> str:
        where = self.where[:_WHERE_CHARACTERS_MAX].replace(_SEPARATOR, " ")
        numbers = (str(self.position), repr(self.begun_s))
        return _SEPARATOR.join((self.phase, *numbers, where, self.record))

    @classmethod
    def parse(cls, text: str) -> TraceEntry | None:
        """Parse the result of :meth:`text`. Returns None for any other text."""
        parts = text.split(_SEPARATOR, 4)
        try:
            phase, position, begun_s, where, record = parts
            return cls(phase, int(position), float(begun_s), where, record)
        except ValueError:
            return None


class TraceWriter:
    """Writes the trace file, in the worker process."""

    def __init__(self, path: Path) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            os.ftruncate(descriptor, _FILE_BYTES)
            self._pages = mmap.mmap(descriptor, _FILE_BYTES)
        finally:
            os.close(descriptor)
        self._half = 1

    def write(self, text: str) -> None:
        """Write ``text``, cut if it is too long."""
        data = text.encode("utf-8", "replace")[:_TEXT_BYTES_MAX]
        start = 1 + self._half * _HALF_BYTES
        self._pages[start : start + 2] = len(data).to_bytes(2, "big")
        self._pages[start + 2 : start + 2 + len(data)] = data
        self._pages[0] = self._half + 1
        self._half = 1 - self._half

    def close(self) -> None:
        self._pages.close()


def read_trace(path: Path) -> str:
    """The last complete text in the file; "" if there is no text or no file."""
    try:
        # User code may have replaced the file, for example by a link or a pipe.
        descriptor = processes.open_untrusted(path)
    except OSError:
        return ""  # the attempt died before it created the file, or was not traced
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
