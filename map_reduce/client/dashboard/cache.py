"""Caches the dashboard's responses, so that all open pages share them.

The cluster is asked only if a page wants an answer and the last one is old. Other pages then get
the same answer. So fifty pages cost the cluster as much as one, and without a page there is no
cost. The more work an answer needs, the longer it is used. So the questions need only a small
share (``SHARE_MAX``) of a processor, here and on the node that answers.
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
"""How long an answer is used at least."""


SHARE_MAX = 0.02


CACHED_S_MAX = 5.0


QUESTIONS_MAX = 200
"""How many questions' answers are kept."""


OPEN_S = 3.0
"""A page that has asked this recently is still open, and will ask again soon."""


WAIT_S_MAX = 30.0
"""How long to wait for the first answer to a question that another page has asked."""


class DataSource(Protocol):
    """The source of the page's data. Safe to use from many threads."""

    def answer(self, question: str) -> Any:
        """Answer a question with plain values, for JSON.

        Args:
            question: for example ``jobs``, ``ring`` or ``job/0123…``.

        Raises:
            KeyError: there is no such question.
            MapReduceError: the question cannot be answered; the error says why.
        """

    def cancel(self, job_id: str) -> None:
        """Cancel a job, without waiting for its end.

        Raises:
            MapReduceError: the job cannot be cancelled; the error says why.
        """


class CachedResponse(NamedTuple):
    """An answer as it is sent: JSON packed by gzip, and a tag that identifies it."""

    packed: bytes
    tag: str
    is_final: bool = False
    """Whether the source was asked after the server began to close."""
    fetched_s: float | None = None
    """When its values were fetched, in monotonic seconds. None if it has no values."""


class _CacheEntry:
    def __init__(self) -> None:
        self.refresh_lock = threading.Lock()
        self.response: CachedResponse | None = None
        self.values: Any = None  # the last ones without a problem
        self.fetched_s: float | None = None
        self.expires_s = 0.0
        self.requested_s = -OPEN_S
        self.final_sent = threading.Event()


class ResponseCache:
    """The latest response to each question. Safe to use from many threads.

    Args:
        now_s: monotonic seconds.
        cpu_s: the processor time of the asking thread, in seconds.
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
        """Return ``{"values": …, "problem": ""}``; after a problem, with the last good values.

        Raises:
            KeyError: there is no such question.
        """
        with self._lock:
            entry = self._entries.setdefault(question, _CacheEntry())
            entry.requested_s = self._now_s()
            self._entries.move_to_end(question)
            if len(self._entries) > QUESTIONS_MAX:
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
            None, "the cluster has not answered yet; this page will retry", False
        )

    def age_s(self, response: CachedResponse) -> float:
        """Return how old the values of a response are."""
        return 0.0 if response.fetched_s is None else self._now_s() - response.fetched_s

    def mark_sent(self, question: str, response: CachedResponse) -> None:
        """Note that a page has received this response."""
        with self._lock:
            entry = self._entries.get(question)
        if entry is not None and response.is_final:
            entry.final_sent.set()

    def drain(self, timeout_s: float) -> None:
        """Let open pages see the end: wait until each has received a response made after now."""
        deadline_s = self._now_s() + timeout_s
        with self._lock:
            self._is_closing = True
            open_entries = [
                entry
                for entry in self._entries.values()
                if self._now_s() - entry.requested_s < OPEN_S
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
            entry.values = self._source.answer(question)
            entry.fetched_s = self._now_s()
        except KeyError:
            with self._lock:
                self._entries.pop(question, None)
            raise
        except MapReduceError as error:
            problem = str(error)
            gone = not isinstance(error, ClusterError)
        except Exception as error:  # a defect in this library: the page reports it and continues
            log.exception("the dashboard cannot answer %s", question)
            problem = f"the dashboard cannot show this ({type(error).__name__}); see its log"
        entry.response = _encode_response(entry.values, problem, gone)._replace(
            is_final=is_final, fetched_s=entry.fetched_s
        )
        rest_s = (self._cpu_s() - before_s) / SHARE_MAX
        entry.expires_s = self._now_s() + min(CACHED_S_MAX, max(FRESH_S, rest_s))


def _encode_response(values: Any, problem: str, gone: bool) -> CachedResponse:
    """Encode an answer. ``gone``: repeating the question would be useless."""
    text = json.dumps({"values": values, "problem": problem, "gone": gone}, separators=(",", ":"))
    data = text.encode("ascii")
    return CachedResponse(gzip.compress(data, 5, mtime=0), hashlib.sha256(data).hexdigest()[:32])
