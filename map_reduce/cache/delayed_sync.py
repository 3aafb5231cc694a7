"""Brings new entries to the disk in the background, so that no task waits for that.

Until then, a loss of power can leave an entry incomplete, which its checksum shows. What is still
waiting when the process ends is left to the operating system.
"""

from __future__ import annotations

import logging
import threading
from pathlib import Path

from map_reduce.system.files import sync_path

log = logging.getLogger(__name__)

DELAY_S = 1.0


class DelayedSync:
    """Synchronises files and folders in rounds. Safe to use from many threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[Path, None] = {}
        self._has_timer = False

    def add(self, *paths: Path) -> None:
        """Have these synchronised in the next round."""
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
            except RuntimeError as error:  # the next entry tries again
                log.info("no thread can be started to synchronise the cache: %s", error)

    def _sync(self) -> None:
        with self._lock:
            paths = self._waiting
            self._waiting = {}
        for path in paths:
            try:
                sync_path(path)
            except OSError as error:  # such as an entry that was evicted meanwhile
                log.debug("%s was not synchronised: %s", path, error)
        with self._lock:
            self._has_timer = False
            self._start_timer()
