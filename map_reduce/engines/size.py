"""Tracks the capacity of an engine, whose workers can join and leave at any time."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sized
from concurrent.futures import Future, wait

from map_reduce.engines import Engine, Returned

POLL_S = 1.0
BUSY_WARNING_S = 10.0
BUSY_WARNING = "all slots are busy or still starting; waiting for a free slot on the engine"

BUSY_POLLS = 20
"""Number of polls without progress between checks whether other work occupies all slots.

One check would not suffice, because Spark's task counts can be out of date for ten seconds.
"""

_log = logging.getLogger(__name__)


def await_reply(future: Future[Returned]) -> bytes:
    """Return the reply of a short call. Wait for as long as other work occupies the engine."""
    if not wait([future], BUSY_WARNING_S).done:
        _log.warning(BUSY_WARNING)
    return future.result().told


class EngineSize:
    """The most recently measured capacity of an engine. Reading it never blocks.

    Args:
        list_attempts: returns the unfinished attempts. They are the backlog of an adaptive Dask
            cluster, and stop changing if the engine is busy.

    Attributes:
        slots: the number of calls that the engine can run concurrently.
        at_once: the number of attempts to keep submitted. It is at least 1, because an autoscaling
            engine starts workers only if calls are pending.
        slots_per_process: the number of calls that one of the engine's processes can run.
        workers: the names of the workers, if the engine reports them.
    """

    def __init__(self, engine: Engine, list_attempts: Callable[[], Sized]) -> None:
        self._list_attempts = list_attempts
        self._engine = engine
        self._closed = threading.Event()
        self.slots, self.at_once, self.slots_per_process, self.workers = self._measure()

    def follow(self, changed: Callable[[], None]) -> None:
        """Poll the engine's capacity in a thread, and call ``changed`` after each change."""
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
        previous = None
        stalled_polls = 0
        while not self._closed.wait(POLL_S):
            attempts = self._list_attempts()
            stalled_polls = stalled_polls + 1 if attempts and attempts == previous else 0
            previous = attempts
            try:
                size = self._measure()
                if hasattr(self._engine, "follow_backlog"):
                    self._engine.follow_backlog(len(attempts))
                # Only the engine can distinguish a slow attempt from one that has not started.
                if stalled_polls == BUSY_POLLS:
                    stalled_polls = 0
                    if getattr(self._engine, "is_busy", bool)():
                        _log.warning(BUSY_WARNING)
                        # Skip further checks until the next stall.
                        stalled_polls = BUSY_POLLS
            except Exception as error:  # noqa: BLE001  if the engine is gone, its calls fail too
                _log.info("the engine did not report its size: %s", error)
                continue
            if size != (self.slots, self.at_once, self.slots_per_process, self.workers):
                self.slots, self.at_once, self.slots_per_process, self.workers = size
                if not self._closed.is_set():
                    changed()
