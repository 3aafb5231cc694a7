"""Estimates the Unix time from the clocks of all nodes, so that one wrong clock deletes nothing.

A running node measures lifetimes with its monotonic clock. A timestamp that outlives a process,
such as the end of a job, has to be a Unix time. Its age is too large if the writer's clock was
behind, or if the reader's clock is ahead. So both use the median of the nodes' clocks, and both err
on the side of keeping the data:

- A writer uses the upper median of the clocks that it knows.
- A reader uses the latest time that a majority of the *expected* nodes has reached. A node that
  starts before the others therefore does not trust its own clock.

Another node's clock is stored as an offset from this node's monotonic clock, so a jump of this
node's Unix time does not affect it. A ring with one node can only trust that node's clock.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection
from typing import NamedTuple

from map_reduce.dht.transport import Clock
from map_reduce.messages.identifiers import Member

SKEW_S_MAX = 60.0
"""Clocks that differ by no more than this are considered equal."""

REREAD_S = 3600.0
"""Interval between readings of another node's clock, if that clock agrees with this node's."""

REREAD_SKEWED_S = 60.0
"""The interval if the two clocks disagree, because one of them will probably be corrected soon."""


class _Reading(NamedTuple):
    """Another node's Unix time minus this node's monotonic time, and when it was last requested."""

    offset_s: float
    requested_s: float


class RingClock:
    """The Unix time according to the ring's nodes. Thread-safe.

    Attributes:
        nodes_expected: returns how many nodes the ring has when it is complete.
    """

    def __init__(self, clock: Clock) -> None:
        self.nodes_expected: Callable[[], int] = lambda: 1
        self._clock = clock
        self._lock = threading.Lock()
        self._readings: dict[Member, _Reading] = {}

    def timestamp_s(self) -> float:
        """Return the Unix time to store with an event that happens now."""
        times_s = self._list_times_s()
        return times_s[(len(times_s) - 1) // 2]

    def confirmed_s(self) -> float:
        """Return the Unix time against which to measure ages, or 0 if too few clocks are known."""
        times_s = self._list_times_s()
        majority = max(len(times_s), self.nodes_expected()) // 2 + 1
        return times_s[majority - 1] if majority <= len(times_s) else 0.0

    def record(self, member: Member, unix_s: float) -> None:
        """Record the time that another node has just reported."""
        now_s = self._clock.now_s()
        with self._lock:
            self._readings[member] = _Reading(unix_s - now_s, now_s)

    def keep(self, members: Collection[Member]) -> None:
        """Discard the clocks of all nodes except these."""
        with self._lock:
            for member in self._readings.keys() - members:
                del self._readings[member]

    def take_due_member(self) -> Member | None:
        """Return a node whose clock should be read again, if any, and restart its interval."""
        now_s = self._clock.now_s()
        own_offset_s = time.time() - now_s
        with self._lock:
            for member, reading in self._readings.items():
                is_skewed = abs(reading.offset_s - own_offset_s) > SKEW_S_MAX
                interval_s = REREAD_SKEWED_S if is_skewed else REREAD_S
                if now_s - reading.requested_s > interval_s:
                    self._readings[member] = reading._replace(requested_s=now_s)
                    return member
        return None

    def _list_times_s(self) -> list[float]:
        """Return the current time on each known node, including this one, latest first."""
        now_s = self._clock.now_s()
        own_s = time.time()
        with self._lock:
            others_s = [now_s + reading.offset_s for reading in self._readings.values()]
        # A reading includes the network delay, so this node's clock is more precise if both agree.
        skewed_s = [other_s for other_s in others_s if abs(other_s - own_s) > SKEW_S_MAX]
        agreeing = 1 + len(others_s) - len(skewed_s)
        return sorted([*skewed_s, *[own_s] * agreeing], reverse=True)
