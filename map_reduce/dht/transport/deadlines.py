"""Lengthen request timeouts while machines are overloaded.

``request_timeout_s`` is the limit for a request if no machine
is overloaded. A process that shares its processor with a hundred others, or its interpreter with a
hundred threads, answers late, and reads answers late. Such a delay must not count as a failure.

A node has loops that know when they wanted to continue, and each notes how late it was
(:class:`LoadAllowance`). The node gives other nodes a multiple of this as extra time, because an
answer passes several threads. This also determines how long its masters' leases must be. A client
has no such loops, and asks nodes that can be busier than itself. So it measures its requests
(:class:`ResponseTimeAllowance`), as TCP does for its packets (RFC 6298): silences in a row double
the next deadline, and answers bring it down again. A single silence among answers changes nothing,
because one node may have frozen.

A job's master hears from all nodes, so it can be overloaded while they are not. A request that is
given up costs it a new connection and the same request again. So nodes also lengthen the timeout
for each master that answers late (:class:`SlowPeerAllowance`).
"""

from __future__ import annotations

import threading
from typing import Protocol

from map_reduce.dht.transport import Clock
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import TASKS_SILENT_S

ALLOWANCE_S_MAX = 10.0
"""The most seconds that are added to a timeout."""


class TimeoutAllowance(Protocol):
    """Decides how much is added to the timeout of the next request."""

    @property
    def allowance_s(self) -> float:
        """The extra time that a request can take."""

    def answered(self, took_s: float) -> None:
        """A request was answered after this time."""

    def silent(self, waited_s: float) -> None:
        """A request was not answered within this time."""


class LoadAllowance:
    """Lengthens request timeouts while this node's own threads wake late.

    Safe to use from many threads.
    """

    WAITS_PER_REQUEST = 8
    """How often threads wait to be scheduled, on both sides, until a request is answered."""

    DELAY_S_MIN = 0.02
    """A shorter delay is no sign of load: on any machine, threads wake some milliseconds late."""

    DECAY_S = 5.0
    """A measured delay decays linearly to zero over this time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._delay_s = 0.0
        self._noted_s = clock.now_s()

    def note(self, late_s: float) -> None:
        """A thread woke this much later than it wanted to."""
        with self._lock:
            now_s = self._clock.now_s()
            if late_s >= self._decayed_delay_s(now_s):
                self._delay_s = late_s
                self._noted_s = now_s

    @property
    def allowance_s(self) -> float:
        with self._lock:
            late_s = self._decayed_delay_s(self._clock.now_s())
        return (
            0.0
            if late_s < self.DELAY_S_MIN
            else min(self.WAITS_PER_REQUEST * late_s, ALLOWANCE_S_MAX)
        )

    def _decayed_delay_s(self, now_s: float) -> float:
        return self._delay_s * max(0.0, 1 - (now_s - self._noted_s) / self.DECAY_S)

    def answered(self, took_s: float) -> None:
        """Do nothing: the times of others say little about this node."""

    def silent(self, waited_s: float) -> None:
        """Do nothing: one frozen node must not slow down the rest."""


class SlowPeerAllowance:
    """Lengthens the timeouts for single peers that answer late. Safe to use from many threads."""

    EXTRA_S_MAX = TASKS_SILENT_S / 2
    """A node that waits for one master must still be heard by the others in time."""

    PEERS_MAX = 100

    def __init__(self) -> None:
        self._extra_s: dict[Address, float] = {}

    def allowance_s(self, peer: Address) -> float:
        return self._extra_s.get(peer, 0.0)

    def answered(self, peer: Address, took_s: float) -> None:
        """Allow four times as long as this answer took, or nearly as long as before."""
        extra_s = min(max(4 * took_s, 0.9 * self.allowance_s(peer)), self.EXTRA_S_MAX)
        if extra_s < 4 * LoadAllowance.DELAY_S_MIN:
            self._extra_s.pop(peer, None)
        else:
            self._set(peer, extra_s)

    def silent(self, peer: Address, waited_s: float) -> None:
        self._set(peer, min(2 * waited_s, self.EXTRA_S_MAX))

    def _set(self, peer: Address, extra_s: float) -> None:
        if len(self._extra_s) >= self.PEERS_MAX:  # most of them have ended long ago
            self._extra_s.clear()
        self._extra_s[peer] = extra_s


class ResponseTimeAllowance:
    """Lengthens a client's request timeouts while nodes answer slowly.

    Safe to use from many threads.
    """

    AVERAGE_MULTIPLE = 8
    """A client waits this many times as long as answers usually take. A request that needs a new
    connection takes four or five round trips."""

    WEIGHT = 0.25
    """The weight of the latest answer in the average."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._average_s = 0.0
        self._silences = 0  # since the last answer

    @property
    def allowance_s(self) -> float:
        return min(
            max(0.0, self.AVERAGE_MULTIPLE * self._average_s - self._timeout_s), ALLOWANCE_S_MAX
        )

    def answered(self, took_s: float) -> None:
        self._average_s += self.WEIGHT * (took_s - self._average_s)
        self._silences = 0

    def silent(self, waited_s: float) -> None:
        self._silences += 1
        if self._silences > 1:
            self._average_s = max(self._average_s, 2 * waited_s / self.AVERAGE_MULTIPLE)
