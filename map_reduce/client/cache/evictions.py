"""Warns if the cache evicts results of paid calls, or cannot store new results."""

from __future__ import annotations

import math
import time

from map_reduce.cache.store import CacheStore
from map_reduce.client.cluster.cache_failures import describe_cache_failures
from map_reduce.session.cluster import Session
from map_reduce.util.user_warnings import warn

INTERVAL_S = 1.0


class EvictionWatch:
    """Monitors the cache for evictions, full disks and failed writes during one run.

    Create it before the run stores anything, and call :meth:`check` before the run's first call.

    Args:
        session: the run's session. On a ring, the nodes write the results, so they are queried.
    """

    def __init__(self, store: CacheStore, session: Session) -> None:
        self._session = session
        self._started_s = time.monotonic()
        self._store = store
        self._count = store.count_result_evictions()
        self._checked_at_s = -math.inf
        self._has_warned = False
        self._write_problem = ""

    def poll(self) -> None:
        """Call :meth:`check` at most once per second. This is cheap enough to do for every item."""
        if time.monotonic() - self._checked_at_s >= INTERVAL_S:
            self.check()

    def check(self) -> None:
        """Warn once if call results were evicted during this run, and once if writes fail."""
        if not self._write_problem:
            self._write_problem = self._describe_write_problem()
            if self._write_problem:
                warn(self._write_problem)
        # The interval starts after the query, which can be slow on a large ring.
        self._checked_at_s = time.monotonic()
        if self._has_warned:
            return
        # Compare with the previous check, because the counter resets when the cache is cleared or
        # the entire ring restarts.
        before = self._count
        self._count = self._store.count_result_evictions()
        if self._count > before:
            self._has_warned = True
            warn(
                "the cache is full and has dropped its oldest stored results, so a later run will "
                "make those calls again. To keep them, raise MR_CACHE_MB_MAX (now "
                f"{self._store.limit_bytes() >> 20:,}; on a cluster, set it on every node). "
                "`map-reduce cache` shows what is using the space"
            )

    def _describe_write_problem(self) -> str:
        if full_disks := self._store.list_full_disks():
            return (
                "the cache cannot store new results, because its disk is nearly full "
                f"({', '.join(full_disks)}). Stored results are still used, but a later run "
                "will repeat the new calls. Free space there; `map-reduce cache` lists what you "
                "can delete with `map-reduce cache clear NAME`"
            )
        if self._session.is_embedded:
            last = self._store.last_failure
            failure = last.reason if last.at_s >= self._started_s else ""
        else:
            failure = describe_cache_failures(self._session, self._started_s)
        if not failure:
            return ""
        return (
            f"the cache cannot store all new results ({failure}). This run continues, but a later "
            "run will repeat those calls. If they are costly, stop this run and fix the cause first"
        )
