"""Stores the files that an attempt makes while it runs: entries of the cache, journals, pieces."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from map_reduce.scheduling.effects import Driver, Steps, ThreadGroup, as_steps


class EntryUploads:
    """The entries of one attempt that are being stored. ``put`` takes a name and a file.

    The attempt's end is reported after them. Otherwise its job, and with that a node in a script,
    could end before they are stored.
    """

    def __init__(self, driver: Driver, put: Callable[[str, Path], object]) -> None:
        self._driver = driver
        self._store = put
        self._lock = threading.Condition()
        self._pending = 0
        self._unstored: set[Path] = set()
        self._waiting: deque[tuple[set[Path], Steps[object]]] = deque()
        self._then: Callable[[], None] | None = None

    def add(self, name: str, path: Path) -> None:
        """Store a file in another thread."""
        with self._lock:
            self._pending += 1
            self._unstored.add(path)
        self._driver.start(ThreadGroup.STORERS, self._run(as_steps(partial(self._put, name, path))))

    def start(self, steps: Steps[object]) -> None:
        """Run steps that store a piece, in another thread. They wait for the files so far, so that
        a loop gets no result whose answer is missing from the cache."""
        with self._lock:
            self._pending += 1
            self._waiting.append(({*self._unstored}, steps))
        self._start_ready()

    def _put(self, name: str, path: Path) -> None:
        try:
            self._store(name, path)
        finally:
            with self._lock:
                self._unstored.discard(path)
            self._start_ready()

    def _start_ready(self) -> None:
        ready = []
        with self._lock:
            while self._waiting and self._unstored.isdisjoint(self._waiting[0][0]):
                ready.append(self._waiting.popleft()[1])
        for steps in ready:
            self._driver.start(ThreadGroup.STORERS, self._run(steps))

    @contextmanager
    def expecting(self) -> Iterator[None]:
        """Count as unfinished while the block runs, since further entries can come."""
        with self._lock:
            self._pending += 1
        try:
            yield
        finally:
            self._finish_one()

    def wait(self, timeout_s: float) -> bool:
        """Wait until all entries are stored. Returns False if the time is over first."""
        with self._lock:
            return self._lock.wait_for(lambda: not self._pending, timeout_s)

    def when_stored(self, then: Callable[[], None]) -> None:
        """Call ``then`` when all entries are stored: at once, or from the thread of the last."""
        with self._lock:
            if self._pending:
                self._then = then
                return
        then()

    def _run(self, steps: Steps[object]) -> Steps[None]:
        try:
            yield from steps
        finally:
            self._finish_one()

    def _finish_one(self) -> None:
        with self._lock:
            self._pending -= 1
            then = None if self._pending else self._then
            self._lock.notify_all()
        if then is not None:
            then()
