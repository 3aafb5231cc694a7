"""Keeps a worker's readers open between the tasks of a divided split.

A task finds its first record by reading its split from the start, which can mean parsing a JSON
array, matching patterns or decompressing. Slow records get many short tasks, so a task resumes the
nearest reader that an earlier task paused instead.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain

from map_reduce.errors import InputError
from map_reduce.execution.batches import BadFileTest, Batch
from map_reduce.execution.shuffle.memory import choose_memory_probe
from map_reduce.messages.splits import FileText
from map_reduce.readers.storage.local import open_file
from map_reduce.util.job_local import JobLocal

READERS_MAX = 16
"""Maximum number of paused readers. The tasks of several parts of a file run alternately."""

PAUSED_BYTES_MAX = 64 << 20
"""Maximum estimated memory of all paused readers, such as the dictionaries of decompressors."""

RECORD_GROWTH = 8
"""Estimated ratio of a record's size in memory to its size in the file."""


@dataclass
class ReadRequest:
    """The current task's arguments to ``read_batches``, which change when a reader is resumed.

    Attributes:
        can_pause: whether the batches so far are valid for a later task.
        file: the file that is being read, or None if no file is open.
    """

    needed: range
    is_bad: BadFileTest
    can_pause: bool = True
    file: FileText | None = None

    def is_bad_file(self, path: str, error: InputError) -> bool:
        # Each attempt has to decide for itself whether it skips an unreadable file.
        self.can_pause = False
        return self.is_bad(path, error)


class _Reader:
    """An open split, with the batches that extend beyond the previous task's records."""

    def __init__(self, source: object, request: ReadRequest, batches: Iterator[Batch]) -> None:
        self.source = source
        self.request = request
        # The end of the records that tasks have received.
        self.stop = 0
        self._batches = batches
        self._held: list[Batch] = []
        # The numbers of records and bytes before the held batches.
        self._records = self._bytes_in = 0
        # The largest growth of the worker's memory during a search for a task's first record.
        self._state_bytes = 0

    @property
    def size_bytes(self) -> int:
        """The estimated memory that this paused reader retains."""
        return self._state_bytes + RECORD_GROWTH * (self._held[-1].bytes_in - self._bytes_in)

    def read(self, released_from: Callable[[], int]) -> Iterator[Batch]:
        """Yield the batches up to the first one after the task's records, and then pause."""
        request = self.request
        measure = choose_memory_probe()
        memory_before = measure()
        position = self._records
        if position:
            yield Batch(range(position), range(position), range(position), self._bytes_in)
        held = self._held
        unread = iter([*held])
        held.clear()
        for batch in chain(unread, self._batches):
            start, position = position, position + len(batch.values)
            if start <= request.needed.start < position:
                self._state_bytes = max(self._state_bytes, measure() - memory_before)
            self.stop = released_from() or request.needed.stop
            while held and self._records + len(held[0].values) <= self.stop:
                self._records += len(held[0].values)
                self._bytes_in = held.pop(0).bytes_in
            held.append(batch)
            # Pause before yielding, because the task does not request another batch.
            if start >= self.stop and request.can_pause:
                held += unread
                _PAUSED.get().add(self)
                yield batch
                return
            yield batch


class _PausedReaders:
    """The paused readers of a job in this process, from oldest to newest."""

    def __init__(self) -> None:
        self._readers: list[_Reader] = []
        self._lock = threading.Lock()

    def add(self, reader: _Reader) -> None:
        with self._lock:
            readers = self._readers
            readers.append(reader)
            del readers[:-READERS_MAX]
            while sum(one.size_bytes for one in readers) > PAUSED_BYTES_MAX:
                del readers[0]

    def take(self, source: object, first: int) -> _Reader | None:
        """Remove and return the nearest reader before record ``first``, if there is one.

        Records that a task has received are never reused, because it can have mutated them.
        """
        with self._lock:
            usable = [one for one in self._readers if one.stop <= first and one.source == source]
            nearest = max(usable, key=lambda reader: reader.stop, default=None)
            if nearest is not None:
                self._readers.remove(nearest)
            return nearest

    def clear(self) -> None:
        self._readers.clear()


_PAUSED = JobLocal(_PausedReaders, _PausedReaders.clear)


def _has_changed(split: FileText | None) -> bool:
    try:
        if split is not None:
            with open_file(split.path) as file:
                file.check_unchanged(split)
    except (InputError, OSError):
        return True
    return False


def resume_reading(
    source: object,
    request: ReadRequest,
    released_from: Callable[[], int],
    open_batches: Callable[[], Iterator[Batch]],
) -> Iterator[Batch]:
    """Yield a split's batches from a paused reader of an equal ``source``, or from a new one."""
    reader = _PAUSED.get().take(source, request.needed.start)
    # If the file has changed, a new reader reports that.
    if reader is None or _has_changed(reader.request.file):
        reader = _Reader(source, request, open_batches())
    else:
        # The reader's generators refer to its first request.
        reader.request.needed = request.needed
        reader.request.is_bad = request.is_bad
    return reader.read(released_from)
