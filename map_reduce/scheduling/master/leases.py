"""Chooses the duration of the leases that a node's masters write.

Each renewal is a write to a record, which costs two messages to each of its members, and a master
renews three times per lease. If a hundred masters did that with short leases, the ring would do
nothing else. Renewals would be late, and watchers would take over the jobs, which adds even more
load. So all masters of a node together make at most ``RENEWALS_PER_S_MAX`` renewals per second, and
leases get longer as the number of masters grows. The duration is stored in the record, where
watchers read it. Leases are also longer if the node is lagging.

A node cannot detect every kind of overload, and each needless takeover makes it worse. So the lease
of an individual job is also *stretched* if its writes are slow, and each takeover doubles it.

If a master's process has exited, its address refuses connections. Other nodes detect that
immediately, regardless of the lease.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from map_reduce.messages.timeouts import (
    LEASE_TIMES_MAX,
    RENEWALS_PER_LEASE,
    RENEWALS_PER_S_MAX,
    STRETCHED_LEASE_TIMES_MAX,
)

WRITES_PER_LEASE = 4
"""Minimum duration of a lease, as a multiple of the time that one of its writes takes."""

STRETCH_DECAY = 0.9
"""Factor by which a stretched lease shrinks at each renewal."""


class LeasePolicy:
    """Computes the duration of a node's leases. Thread-safe.

    Args:
        lease_s: the duration if the node has few masters and is not lagging.
        allowance_s: returns the extra time that this node currently adds to timeouts under load.
    """

    def __init__(self, lease_s: float, allowance_s: Callable[[], float] = lambda: 0.0) -> None:
        self._lease_s = lease_s
        self._allowance_s = allowance_s
        self._lock = threading.Lock()
        self._masters = 0
        self.stretched_s_max = STRETCHED_LEASE_TIMES_MAX * lease_s

    @contextmanager
    def track_active_master(self) -> Iterator[None]:
        """Count one more active master for the duration of the ``with`` block."""
        with self._lock:
            self._masters += 1
        try:
            yield
        finally:
            with self._lock:
                self._masters -= 1

    @property
    def lease_s(self) -> float:
        all_renewed_s = self._masters * RENEWALS_PER_LEASE / RENEWALS_PER_S_MAX
        wanted_s = max(self._lease_s, all_renewed_s) + self._allowance_s()
        return min(wanted_s, LEASE_TIMES_MAX * self._lease_s)


class JobLease:
    """Computes one job's lease duration: the node's default, stretched if the job needs more."""

    def __init__(self, policy: LeasePolicy) -> None:
        self._policy = policy
        self._stretched_s = 0.0
        self._needed_s = 0.0  # the lease duration that the last write called for

    @property
    def length_s(self) -> float:
        return max(self._policy.lease_s, self._stretched_s)

    def takeover_duration_s(self, previous_s: float) -> float:
        """Return the lease duration for a takeover, given the previous master's lease duration."""
        return max(self.length_s, min(2 * previous_s, self._policy.stretched_s_max))

    def record_claim(self, written_s: float) -> None:
        """Record the lease duration with which this master took over the job."""
        self._stretched_s = max(self._stretched_s, written_s)

    def record_write(self, took_s: float) -> None:
        """Stretch the lease according to the duration of a write.

        One write can at most double the lease, because the delay may be a rare pause.
        """
        self._needed_s = min(WRITES_PER_LEASE * took_s, self.takeover_duration_s(self.length_s))
        self._stretched_s = max(self._stretched_s, self._needed_s)

    def record_renewal(self) -> None:
        self._stretched_s = max(STRETCH_DECAY * self._stretched_s, self._needed_s)

    def reset_stretch(self) -> None:
        """Undo the lease extension that was applied when this master took over.

        The extension is unnecessary if the previous master was dead rather than overloaded.
        """
        self._stretched_s = self._needed_s
