"""Stores the cache entries, journals and partial outputs that a running attempt produces."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from map_reduce.scheduling.effects import Driver, Steps, ThreadGroup, as_steps


class EntryUploads:
    """Tracks the background uploads of one attempt's files.

    The attempt's outcome is reported only after its uploads have finished. Otherwise the job could
    finish, and an embedded node exit, before the files are stored.

    Args:
        put: stores a file, given its name and path.
        in_order: whether each file waits for the earlier ones.
    """

    def __init__(
        self, driver: Driver, put: Callable[[str, Path], object], *, in_order: bool = False
    ) -> None:
        self._in_order = in_order
        self._driver = driver
        self._store = put
        self._lock = threading.Condition()
        self._pending = 0
        self._unstored: set[Path] = set()
        self._waiting: deque[tuple[set[Path], Steps[object]]] = deque()
        self._then: Callable[[], None] | None = None

    def add(self, name: str, path: Path) -> None:
        """Store a file in a background thread."""
        steps = as_steps(partial(self._put, name, path))
        with self._lock:
            self._pending += 1
            if self._in_order:
                self._waiting.append(({*self._unstored}, steps))
            self._unstored.add(path)
        if self._in_order:
            self._start_ready_uploads()
        else:
            self._driver.start(ThreadGroup.STORERS, self._run(steps))

    def start(self, steps: Steps[object]) -> None:
        """Run the steps that store a partial output in a background thread.

        They start only after all files added so far are stored, so that a loop never receives a
        result that is missing from the cache.
        """
        with self._lock:
            self._pending += 1
            self._waiting.append(({*self._unstored}, steps))
        self._start_ready_uploads()

    def _put(self, name: str, path: Path) -> None:
        try:
            self._store(name, path)
        finally:
            with self._lock:
                self._unstored.discard(path)
            self._start_ready_uploads()

    def _start_ready_uploads(self) -> None:
        ready = []
        with self._lock:
            while self._waiting and self._unstored.isdisjoint(self._waiting[0][0]):
                ready.append(self._waiting.popleft()[1])
        for steps in ready:
            self._driver.start(ThreadGroup.STORERS, self._run(steps))

    @contextmanager
    def hold_open(self) -> Iterator[None]:
        """Prevent the uploads from counting as complete while the ``with`` block can add files."""
        with self._lock:
            self._pending += 1
        try:
            yield
        finally:
            self._finish_one()

    def wait(self, timeout_s: float) -> bool:
        """Wait until all files are stored. Return False on timeout."""
        with self._lock:
            return self._lock.wait_for(lambda: not self._pending, timeout_s)

    def when_stored(self, then: Callable[[], None]) -> None:
        """Call ``then`` once all files are stored.

        It is called immediately if no upload is pending, and otherwise by the thread that finishes
        the last upload.
        """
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
