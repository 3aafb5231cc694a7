"""Carries allowances and stored answers from a node to one attempt, and the status of its calls
back. The link of a lane also carries its items and their answers."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path

from msgspec.structs import replace

from map_reduce.messages.call_streams import FeedLane, LaneAnswers
from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.timeouts import ALLOWANCE_TRANSIT_S


class CallLink:
    """Exists from an attempt's order on, also while its input is fetched and while it waits for a
    slot. Safe to use from many threads.

    Args:
        now_s: monotonic seconds.

    Attributes:
        reply_parts: the parts of the reply to a lookup that the worker does not have yet.
    """

    def __init__(self, allowance: Allowance, now_s: Callable[[], float]) -> None:
        self.reply_parts: deque[bytes] = deque()
        self._now_s = now_s
        self._lock = threading.Lock()
        self._allowance = allowance
        self._arrived_s = now_s()
        self._is_new = True
        self._status = CallStatus(allowance)
        self._on_change: Callable[[], None] | None = None

    def allow(self, allowance: Allowance) -> None:
        """Take a new or renewed allowance, unless a later one has come already."""
        with self._lock:
            if allowance.version < self._allowance.version:
                return
            self._allowance, self._arrived_s, self._is_new = allowance, self._now_s(), True
            if (on_change := self._on_change) is None:  # no worker knows an earlier one
                self._status = CallStatus(allowance)
        if on_change is not None:
            on_change()

    def reply(self, parts: Iterable[bytes]) -> None:
        """Pass on the reply to the worker's lookup of stored answers."""
        self.reply_parts.extend(parts)
        if (on_change := self._on_change) is not None:
            on_change()

    def connect(self, on_change: Callable[[], None]) -> None:
        """Note that a worker gets the attempt. From now on, only it can confirm an allowance."""
        with self._lock:
            self._on_change = on_change
            self._is_new = True

    @property
    def is_connected(self) -> bool:
        return self._on_change is not None

    def take(self) -> tuple[Allowance, float] | None:
        """Return the allowance and the time of its arrival, if the worker does not have it yet."""
        with self._lock:
            is_new = self._is_new
            self._is_new = False
            return (self._allowance, self._arrived_s) if is_new else None

    def note(self, status: CallStatus) -> bool:
        """Note the worker's report. Returns whether the attempt is waiting for its calls."""
        with self._lock:
            earlier = self._status
            self._status = status
        return status.beats != earlier.beats

    @property
    def status(self) -> CallStatus:
        """The latest status. If the lease has run out, its allowance is empty: a new master must
        not renew a share that the previous one may have given away."""
        with self._lock:
            status = self._status
            if self._now_s() - self._arrived_s < self._allowance.lease_s:
                return status
        return replace(status, allowance=replace(status.allowance, calls=0, rate_per_s=0.0))


class LaneLink(CallLink):
    """The link of a lane. A slot's thread calls the two functions, which must not block it.

    Attributes:
        feeds: those that the worker does not have yet, each with the files of its items.
        idle_feed: the latest feed, if it says that the loop has no item for the lane.
    """

    def __init__(
        self,
        allowance: Allowance,
        now_s: Callable[[], float],
        on_status: Callable[[CallStatus], None],
        on_answers: Callable[[LaneAnswers], None],
    ) -> None:
        super().__init__(allowance, now_s)
        self.feeds: deque[tuple[FeedLane, tuple[Path, ...]]] = deque()
        self.idle_feed: FeedLane | None = None
        self.on_answers = on_answers
        self._on_status = on_status
        self._noted_s = now_s()

    @property
    def final_calls(self) -> int | None:
        """How many calls the lane has begun, if it can begin no more without a new allowance.
        None if its worker has not reported since the lease ran out."""
        with self._lock:
            expiry_s = self._arrived_s + self._allowance.lease_s + ALLOWANCE_TRANSIT_S
            known_s = self._noted_s if self.is_connected else self._now_s()
            return self._status.started if known_s > expiry_s else None

    def feed(self, feed: FeedLane, files: tuple[Path, ...]) -> None:
        with self._lock:
            self.idle_feed = feed if feed.is_idle else None
            if not feed.is_idle:
                self.feeds.append((feed, files))
        if (on_change := self._on_change) is not None:
            on_change()

    def end_if_idle(self) -> None:
        """Add a feed that ends the lane, unless it received items meanwhile."""
        with self._lock:
            if self.idle_feed is not None:
                self.feeds.append((FeedLane(self.idle_feed.lane, (), ends=True), ()))
                self.idle_feed = None

    def note(self, status: CallStatus) -> bool:
        self._on_status(status)
        is_waiting = super().note(status)
        self._noted_s = self._now_s()
        return is_waiting
