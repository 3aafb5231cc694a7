"""Collects the new results by item of a job's attempts, and stores them together.

On a ring, a file costs about 6 ms of CPU time however small it is, and a task of slow calls often
has only a few results. Before a job ends, its master has all nodes store what they still hold
(``master/stage_completion.py``), so the next run finds every result.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable

from map_reduce.cache.call_results.file_format import AnswerRow
from map_reduce.cache.call_results.writer import CallResultWriter
from map_reduce.messages.base import ObjectTokens
from map_reduce.scheduling.effects import Driver, ThreadGroup, as_steps

COLLECTING_S = 1.0
COLLECTED_BYTES_MAX = 1 << 20
"""Results are stored after this time, or at this size."""


class ResultCollector:
    """Stores a job's new results on one node, in few files. Thread-safe.

    Args:
        open_writer: returns a writer for a function's key.
        is_collecting: if false, each result is stored immediately.
    """

    def __init__(
        self, driver: Driver, open_writer: Callable[[str], CallResultWriter], *, is_collecting: bool
    ) -> None:
        self._driver = driver
        self._open_writer = open_writer
        self._is_collecting = is_collecting
        self._writers: dict[str, CallResultWriter] = {}
        self._lock = threading.Condition()
        self._rows: defaultdict[tuple[str, ObjectTokens], list[AnswerRow]] = defaultdict(list)
        self._size_bytes = 0
        self._due_s = 0.0
        self._running_writes = 0

    def add(self, key: str, tokens: ObjectTokens, rows: list[AnswerRow], size_bytes: int) -> None:
        """Collect results. If they have to be stored now, block until they are."""
        with self._lock:
            if not self._rows:
                self._due_s = time.monotonic() + COLLECTING_S
            self._rows[key, tokens] += rows
            self._size_bytes += size_bytes
            if self._is_collecting and self._size_bytes < COLLECTED_BYTES_MAX:
                return
        self._store()

    def store_if_due(self) -> None:
        """Store the results in the background if they have waited long enough."""
        if self._rows and time.monotonic() >= self._due_s:
            self._driver.start(ThreadGroup.STORERS, as_steps(self._store))

    def stop_collecting(self) -> None:
        """Store the collected results in the background, and later results immediately."""
        with self._lock:
            self._is_collecting = False
            self._due_s = 0.0
        self.store_if_due()

    def wait(self, timeout_s: float) -> bool:
        """Wait until all results are stored, or the cache has rejected them. False on timeout."""
        with self._lock:
            return self._lock.wait_for(lambda: not (self._rows or self._running_writes), timeout_s)

    def close(self) -> None:
        """Store the remaining results, and merge the small files that the job has written."""
        with self._lock:
            self._is_collecting = False
        self._store()
        for writer in [*self._writers.values()]:
            writer.close()

    def _store(self) -> None:
        with self._lock:
            collected, self._rows = self._rows, defaultdict(list)
            self._size_bytes = 0
            self._running_writes += 1
        try:
            for (key, tokens), rows in collected.items():
                self._writers.setdefault(key, self._open_writer(key)).add_rows(tokens, rows)
        finally:
            with self._lock:
                self._running_writes -= 1
                self._lock.notify_all()
