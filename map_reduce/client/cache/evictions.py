"""Warns if the cache evicts results of paid calls, or has no disk space for new results."""

from __future__ import annotations

import math
import time

from map_reduce.cache.store import CacheStore
from map_reduce.util.user_warnings import warn

INTERVAL_S = 1.0


class EvictionWatch:
    """Monitors the cache for evictions and full disks during one run.

    Create it before the run stores anything, and call :meth:`check` before the run's first call.
    """

    def __init__(self, store: CacheStore) -> None:
        self._store = store
        self._count = store.count_result_evictions()
        self._checked_at_s = -math.inf
        self._has_warned = False
        self._full_disks: list[str] = []

    def poll(self) -> None:
        """Call :meth:`check` at most once per second. This is cheap enough to do for every item."""
        if time.monotonic() - self._checked_at_s >= INTERVAL_S:
            self.check()

    def check(self) -> None:
        """Warn once if call results were evicted during this run, and once if a disk is full."""
        self._checked_at_s = time.monotonic()
        if not self._full_disks:
            self._check_disks()
        if self._has_warned:
            return
        # Compare with the previous check, because the counter resets when the cache is cleared or
        # the entire ring restarts.
        before = self._count
        self._count = self._store.count_result_evictions()
        if self._count > before:
            self._has_warned = True
            warn(
                "the cache is full and has dropped its oldest stored answers, so a later run will "
                "make those calls again. To keep them, raise MR_CACHE_MB_MAX (now "
                f"{self._store.limit_bytes() >> 20:,}; on a cluster, set it on every node). "
                "`map-reduce cache` shows what is using the space"
            )

    def _check_disks(self) -> None:
        self._full_disks = self._store.list_full_disks()
        if self._full_disks:
            warn(
                "the cache cannot store new answers, because its disk is nearly full "
                f"({', '.join(self._full_disks)}). Stored answers are still used, but a later run "
                "will repeat the new calls. Free space there; `map-reduce cache` lists what you "
                "can delete with `map-reduce cache clear NAME`"
            )
