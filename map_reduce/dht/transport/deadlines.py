"""Extends request timeouts while machines are overloaded.

``request_timeout_s`` is the request timeout when no machine is overloaded. A process that shares
its CPU with a hundred others, or its interpreter with a hundred threads, is slow both to respond
and to read responses. Such delays must not count as failures.

A node's periodic threads know when they should have woken up, and record their scheduling delay
(:class:`LoadExtension`). The node adds a multiple of this delay to its timeouts, because a response
passes through several threads. The same delay determines how long its masters' leases must be.

A client has no periodic threads, and the nodes that it calls can be busier than it is. So it
measures its response times (:class:`ResponseTimeExtension`), as TCP does for packets (RFC 6298).
Consecutive timeouts double the next timeout, and responses reduce it again. An isolated timeout
changes nothing, because a single node may have frozen.

A job's master receives requests from all nodes, so it can be overloaded when they are not. Each
abandoned request costs it a new connection and a retry. So nodes also extend the timeout for each
master that responds slowly (:class:`SlowPeerExtension`).
"""

from __future__ import annotations

import threading
from typing import Protocol

from map_reduce.dht.transport import Clock
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import TASKS_SILENT_S

EXTENSION_S_MAX = 10.0
"""Maximum number of seconds that are added to a timeout."""


class TimeoutExtension(Protocol):
    """A policy that decides how much to extend the timeout of the next request."""

    @property
    def allowance_s(self) -> float:
        """The number of seconds to add to a request's timeout."""

    def record_response(self, took_s: float) -> None:
        """Record that a request got its response after ``took_s`` seconds."""

    def record_timeout(self, waited_s: float) -> None:
        """Record that a request timed out after ``waited_s`` seconds."""


class LoadExtension:
    """Extends request timeouts while this node's own threads wake up late. Thread-safe."""

    WAITS_PER_REQUEST = 8
    """Number of times that a request waits for a thread to be scheduled, counting both sides."""

    DELAY_S_MIN = 0.02
    """Minimum delay that indicates load. Even on an idle machine, threads wake up a few ms late."""

    DECAY_S = 5.0
    """A measured delay decays linearly to zero over this time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._delay_s = 0.0
        self._recorded_s = clock.now_s()

    def record_delay(self, late_s: float) -> None:
        """Record that a thread woke up ``late_s`` seconds later than scheduled."""
        with self._lock:
            now_s = self._clock.now_s()
            if late_s >= self._decayed_delay_s(now_s):
                self._delay_s = late_s
                self._recorded_s = now_s

    @property
    def allowance_s(self) -> float:
        with self._lock:
            late_s = self._decayed_delay_s(self._clock.now_s())
        if late_s < self.DELAY_S_MIN:
            return 0.0
        return min(self.WAITS_PER_REQUEST * late_s, EXTENSION_S_MAX)

    def _decayed_delay_s(self, now_s: float) -> float:
        return self._delay_s * max(0.0, 1 - (now_s - self._recorded_s) / self.DECAY_S)

    def record_response(self, took_s: float) -> None:
        """Do nothing, because other nodes' response times say little about this node's load."""

    def record_timeout(self, waited_s: float) -> None:
        """Do nothing, because one frozen node must not extend the timeouts for all others."""


class SlowPeerExtension:
    """Extends the request timeouts of individual peers that respond slowly. Thread-safe."""

    EXTRA_S_MAX = TASKS_SILENT_S / 2
    """Maximum extension of a timeout.

    A node that is waiting for one slow master must still report to the other masters in time.
    """

    PEERS_MAX = 100

    def __init__(self) -> None:
        self._extra_s: dict[Address, float] = {}

    def allowance_s(self, peer: Address) -> float:
        return self._extra_s.get(peer, 0.0)

    def record_response(self, peer: Address, took_s: float) -> None:
        """Update a peer's timeout extension after a response that took ``took_s`` seconds.

        The new extension is four times the response time, or 90 % of the previous extension if that
        is larger.
        """
        extra_s = min(max(4 * took_s, 0.9 * self.allowance_s(peer)), self.EXTRA_S_MAX)
        if extra_s < 4 * LoadExtension.DELAY_S_MIN:
            self._extra_s.pop(peer, None)
        else:
            self._set(peer, extra_s)

    def record_timeout(self, peer: Address, waited_s: float) -> None:
        self._set(peer, min(2 * waited_s, self.EXTRA_S_MAX))

    def _set(self, peer: Address, extra_s: float) -> None:
        # Start over when the table is full. Most of these peers exited long ago.
        if len(self._extra_s) >= self.PEERS_MAX:
            self._extra_s.clear()
        self._extra_s[peer] = extra_s


class ResponseTimeExtension:
    """Extends a client's request timeouts while nodes respond slowly. Thread-safe."""

    AVERAGE_MULTIPLE = 8
    """A client's timeout, as a multiple of the average response time.

    A request that needs a new connection takes four or five round trips.
    """

    WEIGHT = 0.25
    """Weight of the latest response time in the moving average."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._average_s = 0.0
        # The number of timeouts since the last response.
        self._consecutive_timeouts = 0

    @property
    def allowance_s(self) -> float:
        return min(
            max(0.0, self.AVERAGE_MULTIPLE * self._average_s - self._timeout_s), EXTENSION_S_MAX
        )

    def record_response(self, took_s: float) -> None:
        self._average_s += self.WEIGHT * (took_s - self._average_s)
        self._consecutive_timeouts = 0

    def record_timeout(self, waited_s: float) -> None:
        self._consecutive_timeouts += 1
        if self._consecutive_timeouts > 1:
            self._average_s = max(self._average_s, 2 * waited_s / self.AVERAGE_MULTIPLE)
