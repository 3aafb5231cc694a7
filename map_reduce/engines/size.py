"""Follows the size of an engine, whose workers can come and go at any time."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

from map_reduce.engines import Engine

POLL_S = 1.0
_log = logging.getLogger(__name__)


class EngineSize:
    """The size of an engine as last seen. Reading it never waits for the engine.

    Attributes:
        slots: how many calls run at the same time.
        at_once: how many attempts the engine should get. At least 1, since an engine that adapts
            starts workers only for calls that wait.
        slots_per_process: how many calls one of its processes can run.
        workers: their names, if the engine tells them.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._closed = threading.Event()
        self.slots, self.at_once, self.slots_per_process, self.workers = self._measure()

    def follow(self, changed: Callable[[], None]) -> None:
        """Keep the size up to date in a thread, which calls ``changed`` after each change."""
        threading.Thread(
            target=self._run, args=(changed,), name="map-reduce-engine-size", daemon=True
        ).start()

    def close(self) -> None:
        self._closed.set()

    def _measure(self) -> tuple[int, int, int, frozenset[str]]:
        slots = self._engine.slots
        at_once = getattr(self._engine, "at_once", slots)
        per_process = getattr(self._engine, "slots_per_process", slots)
        workers = frozenset(getattr(self._engine, "workers", ()))
        return slots, max(1, at_once), max(1, per_process), workers

    def _run(self, changed: Callable[[], None]) -> None:
        while not self._closed.wait(POLL_S):
            try:
                size = self._measure()
            except Exception as error:  # noqa: BLE001  if the engine is gone, its calls fail too
                _log.info("the engine did not report its size: %s", error)
                continue
            if size != (self.slots, self.at_once, self.slots_per_process, self.workers):
                self.slots, self.at_once, self.slots_per_process, self.workers = size
                if not self._closed.is_set():
                    changed()
