"""Caches the dashboard's responses, so that all open pages share them.

The cluster is queried only if a page requests data and the cached response has expired. So fifty
open pages put the same load on the cluster as one, and there is no load without an open page. The
more expensive a response is, the longer it is cached. This limits the queries to a small fraction
(``CPU_FRACTION_MAX``) of a processor, both in this process and on the responding node.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from map_reduce.errors import ClusterError, MapReduceError

log = logging.getLogger(__name__)


FRESH_S = 1.0
"""Minimum time for which a response is cached."""


CPU_FRACTION_MAX = 0.02


CACHED_S_MAX = 5.0


QUERIES_MAX = 200
"""Maximum number of queries whose responses are cached."""


PAGE_OPEN_S = 3.0
"""How long a page is assumed to remain open after its last request."""


WAIT_S_MAX = 30.0
"""Maximum time to wait for a query's first response while another request is fetching it."""


class DataSource(Protocol):
    """Provides the data that the dashboard shows. Implementations must be thread-safe."""

    def get_data(self, question: str) -> Any:
        """Return the JSON-serializable data for a query.

        Args:
            question: the query, such as ``jobs``, ``ring`` or ``job/0123…``.

        Raises:
            KeyError: the query is unknown.
            MapReduceError: the data is not available. The message says why.
        """

    def cancel(self, job_id: str) -> None:
        """Cancel a job, without waiting for it to stop.

        Raises:
            MapReduceError: the job cannot be cancelled. The message says why.
        """


class CachedResponse(NamedTuple):
    """An encoded response: gzip-compressed JSON, and its ETag."""

    packed: bytes
    tag: str
    is_final: bool = False
    """Whether the data was requested after the server started to shut down."""
    fetched_s: float | None = None
    """The monotonic time at which the data was fetched, or None if the response has no data."""


class _CacheEntry:
    def __init__(self) -> None:
        self.refresh_lock = threading.Lock()
        self.response: CachedResponse | None = None
        # The most recent data that was fetched successfully.
        self.values: Any = None
        self.fetched_s: float | None = None
        self.expires_s = 0.0
        self.requested_s = -PAGE_OPEN_S
        self.final_sent = threading.Event()


class ResponseCache:
    """Caches the latest response to each dashboard query. Thread-safe.

    Args:
        now_s: returns the monotonic time in seconds.
        cpu_s: returns the calling thread's CPU time in seconds.
    """

    def __init__(
        self,
        source: DataSource,
        now_s: Callable[[], float] = time.monotonic,
        cpu_s: Callable[[], float] = time.thread_time,
    ) -> None:
        self._source = source
        self._now_s = now_s
        self._cpu_s = cpu_s
        self._lock = threading.Lock()
        self._entries: OrderedDict[str, _CacheEntry] = OrderedDict()
        self._is_closing = False

    def get(self, question: str) -> CachedResponse:
        """Return the response to a query, refreshing it if it has expired.

        The body is ``{"values": …, "problem": ""}``. If a refresh fails, it has the error message
        and the last good values.

        Raises:
            KeyError: the query is unknown.
        """
        with self._lock:
            entry = self._entries.setdefault(question, _CacheEntry())
            entry.requested_s = self._now_s()
            self._entries.move_to_end(question)
            if len(self._entries) > QUERIES_MAX:
                self._entries.popitem(last=False)
        if entry.response is not None and not self._is_stale(entry):
            return entry.response
        if entry.refresh_lock.acquire(timeout=0 if entry.response is not None else WAIT_S_MAX):
            try:
                if self._is_stale(entry):
                    self._refresh(question, entry)
            finally:
                entry.refresh_lock.release()
        return entry.response or _encode_response(
            None, "the cluster has not answered yet; this page will retry", gone=False
        )

    def age_s(self, response: CachedResponse) -> float:
        """Return the age of a response's data, in seconds."""
        return 0.0 if response.fetched_s is None else self._now_s() - response.fetched_s

    def mark_sent(self, question: str, response: CachedResponse) -> None:
        """Record that a response has been sent to a page."""
        with self._lock:
            entry = self._entries.get(question)
        if entry is not None and response.is_final:
            entry.final_sent.set()

    def drain(self, timeout_s: float) -> None:
        """Wait until each open page has received a fresh response with the final state."""
        deadline_s = self._now_s() + timeout_s
        with self._lock:
            self._is_closing = True
            open_entries = [
                entry
                for entry in self._entries.values()
                if self._now_s() - entry.requested_s < PAGE_OPEN_S
            ]
        for entry in open_entries:
            entry.final_sent.wait(max(0.0, deadline_s - self._now_s()))

    def _is_stale(self, entry: _CacheEntry) -> bool:
        if entry.response is None or self._now_s() >= entry.expires_s:
            return True
        return self._is_closing and not entry.response.is_final

    def _refresh(self, question: str, entry: _CacheEntry) -> None:
        is_final = self._is_closing
        before_s = self._cpu_s()
        problem = ""
        gone = False
        try:
            entry.values = self._source.get_data(question)
            entry.fetched_s = self._now_s()
        except KeyError:
            with self._lock:
                self._entries.pop(question, None)
            raise
        except MapReduceError as error:
            problem = str(error)
            gone = not isinstance(error, ClusterError)
        except Exception as error:
            # This is a bug in the library. The page reports it, and keeps working.
            log.exception("the dashboard cannot answer %s", question)
            problem = f"the dashboard cannot show this ({type(error).__name__}); see its log"
        entry.response = _encode_response(entry.values, problem, gone)._replace(
            is_final=is_final, fetched_s=entry.fetched_s
        )
        cache_s = (self._cpu_s() - before_s) / CPU_FRACTION_MAX
        entry.expires_s = self._now_s() + min(CACHED_S_MAX, max(FRESH_S, cache_s))


def _encode_response(values: Any, problem: str, gone: bool) -> CachedResponse:
    """Encode a response. ``gone`` means that the error is permanent, so retrying is pointless."""
    text = json.dumps({"values": values, "problem": problem, "gone": gone}, separators=(",", ":"))
    data = text.encode("ascii")
    return CachedResponse(gzip.compress(data, 5, mtime=0), hashlib.sha256(data).hexdigest()[:32])
