"""Syncs new cache entries to disk in the background, so that tasks do not have to wait.

Until an entry is synced, a power failure can leave it incomplete, which its checksum detects.
Entries that are still pending when the process exits are left to the operating system.
"""

from __future__ import annotations

import logging
import threading
from pathlib import Path

from map_reduce.system.files import sync_path

log = logging.getLogger(__name__)

DELAY_S = 1.0


class DelayedSync:
    """Syncs files and folders to disk in periodic batches. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[Path, None] = {}
        self._has_timer = False

    def add(self, *paths: Path) -> None:
        """Schedule the paths to be synced with the next batch."""
        with self._lock:
            self._waiting.update(dict.fromkeys(paths))
            self._start_timer()

    def _start_timer(self) -> None:
        if self._waiting and not self._has_timer:
            timer = threading.Timer(DELAY_S, self._sync)
            timer.name = "map-reduce-cache-sync"
            timer.daemon = True
            try:
                timer.start()
                self._has_timer = True
            except RuntimeError as error:
                # The next call of add() tries again.
                log.info("no thread can be started to synchronise the cache: %s", error)

    def _sync(self) -> None:
        with self._lock:
            paths = self._waiting
            self._waiting = {}
        for path in paths:
            try:
                sync_path(path)
            except OSError as error:
                # For example, the entry has been evicted in the meantime.
                log.debug("%s was not synchronised: %s", path, error)
        with self._lock:
            self._has_timer = False
            self._start_timer()
