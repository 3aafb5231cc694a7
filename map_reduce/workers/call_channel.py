"""Implements the link between a node and an attempt whose calls are limited by a quota.

The link carries quotas and cached call results to the attempt, and the call status back to the
node. A call stream's link also carries its items and their results.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path

from msgspec.structs import replace

from map_reduce.messages.call_streams import CallStreamResults, FeedCallStream
from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.timeouts import QUOTA_TRANSIT_S


class ReplyLink:
    """Passes the replies to an attempt's requests for cached results. Thread-safe.

    Attributes:
        reply_parts: the chunks of a lookup reply that have not yet been sent to the worker.
    """

    def __init__(self) -> None:
        self.reply_parts: deque[bytes] = deque()
        self._on_change: Callable[[], None] | None = None

    def reply(self, parts: Iterable[bytes]) -> None:
        """Queue the reply to the worker's request for cached call results."""
        self.reply_parts.extend(parts)
        if (on_change := self._on_change) is not None:
            on_change()

    def connect(self, on_change: Callable[[], None]) -> None:
        """Attach the link to a worker."""
        self._on_change = on_change


class CallLink(ReplyLink):
    """Passes quotas and lookup replies to an attempt, and tracks its call status. Thread-safe.

    The link exists from the moment that the node receives the attempt, including while the attempt
    fetches its input or waits for a slot.

    Args:
        now_s: a monotonic clock, in seconds.
    """

    def __init__(self, allowance: Allowance, now_s: Callable[[], float]) -> None:
        super().__init__()
        self._now_s = now_s
        self._lock = threading.Lock()
        self._quota = allowance
        self._received_s = now_s()
        self._is_new = True
        self._status = CallStatus(allowance)

    def update_quota(self, allowance: Allowance) -> None:
        """Set a new or renewed quota, unless a newer version has already been received."""
        with self._lock:
            if allowance.version < self._quota.version:
                return
            self._quota = allowance
            self._received_s = self._now_s()
            self._is_new = True
            if (on_change := self._on_change) is None:
                # No worker has seen an earlier quota, so the new one needs no confirmation.
                self._status = CallStatus(allowance)
        if on_change is not None:
            on_change()

    def connect(self, on_change: Callable[[], None]) -> None:
        """Attach the link to a worker. From now on, only that worker can confirm a quota."""
        with self._lock:
            self._on_change = on_change
            self._is_new = True

    @property
    def is_connected(self) -> bool:
        return self._on_change is not None

    def take(self) -> tuple[Allowance, float] | None:
        """Return the quota and the time it was received, or None if the worker already has it."""
        with self._lock:
            is_new = self._is_new
            self._is_new = False
            return (self._quota, self._received_s) if is_new else None

    def record_status(self, status: CallStatus) -> bool:
        """Record the worker's call status, and return whether the attempt is waiting for calls."""
        with self._lock:
            earlier = self._status
            self._status = status
        return status.beats != earlier.beats

    @property
    def status(self) -> CallStatus:
        """The latest call status, with a quota of zero if the lease has expired.

        A new master must not renew a quota that the previous master may have reassigned.
        """
        with self._lock:
            status = self._status
            if self._now_s() - self._received_s < self._quota.lease_s:
                return status
        return replace(status, allowance=replace(status.allowance, calls=0, rate_per_s=0.0))


class CallStreamLink(CallLink):
    """A ``CallLink`` that also carries a call stream's items and results.

    ``on_status`` and ``on_results`` run in a slot's thread, and must not block.

    Attributes:
        feeds: the messages with items that have not yet been sent to the worker, each with its
            items' files.
        idle_feed: the latest feed message, if it says that the loop has no items for this stream.
    """

    def __init__(
        self,
        allowance: Allowance,
        now_s: Callable[[], float],
        on_status: Callable[[CallStatus], None],
        on_results: Callable[[CallStreamResults], None],
    ) -> None:
        super().__init__(allowance, now_s)
        self.feeds: deque[tuple[FeedCallStream, tuple[Path, ...]]] = deque()
        self.idle_feed: FeedCallStream | None = None
        self.on_results = on_results
        self._on_status = on_status
        self._reported_s = now_s()

    @property
    def final_call_count(self) -> int | None:
        """The number of calls that the stream started before its quota expired.

        None until the count is final, which is when the worker has reported after the lease
        expired.
        """
        with self._lock:
            expiry_s = self._received_s + self._quota.lease_s + QUOTA_TRANSIT_S
            known_s = self._reported_s if self.is_connected else self._now_s()
            return self._status.started if known_s > expiry_s else None

    def feed(self, feed: FeedCallStream, files: tuple[Path, ...]) -> None:
        with self._lock:
            self.idle_feed = feed if feed.is_idle else None
            if not feed.is_idle:
                self.feeds.append((feed, files))
        if (on_change := self._on_change) is not None:
            on_change()

    def end_if_idle(self) -> None:
        """Queue a message that closes the call stream, if the stream is still idle."""
        with self._lock:
            if self.idle_feed is not None:
                self.feeds.append((FeedCallStream(self.idle_feed.attempt, (), ends=True), ()))
                self.idle_feed = None

    def record_status(self, status: CallStatus) -> bool:
        self._on_status(status)
        is_waiting = super().record_status(status)
        self._reported_s = self._now_s()
        return is_waiting
