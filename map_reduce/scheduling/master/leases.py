"""Chooses the length of the leases that a node's masters write.

Each renewal is a write to a record: two messages to each of its members. A master
renews its lease three times within its length. If a hundred masters did that with short leases, the
ring would do nothing else; renewals would come late, watchers would take over the jobs, and that is
even more work. So all masters of a node together renew ``RENEWALS_PER_S_MAX`` leases a second. With
many masters, leases are longer; the record contains the length, and watchers read it there. Leases
are also longer if the node runs late.

A node does not notice every kind of overload, and each needless takeover adds to it. So the lease
of one job is also *stretched* if its writes are slow, and each takeover doubles it.

If a master's process has ended, its address refuses connections. Other nodes notice that at once,
whatever the lease.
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
"""A lease lasts at least as long as this many of its master's slow writes."""

STRETCH_KEPT = 0.9
"""The share of its stretch that a lease keeps at each renewal."""


class LeasePolicy:
    """Computes the length of a node's leases. Safe to use from many threads.

    Args:
        lease_s: the length if the node has few masters and is on time.
        allowance_s: how much time this node adds for others now, since it runs late itself.
    """

    def __init__(self, lease_s: float, allowance_s: Callable[[], float] = lambda: 0.0) -> None:
        self._lease_s = lease_s
        self._allowance_s = allowance_s
        self._lock = threading.Lock()
        self._masters = 0
        self.stretched_s_max = STRETCHED_LEASE_TIMES_MAX * lease_s

    @contextmanager
    def counting_master(self) -> Iterator[None]:
        """Count one more master during the ``with`` block."""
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
    """Computes the length of one master's lease: the node's, or longer if the job needs that."""

    def __init__(self, policy: LeasePolicy) -> None:
        self._policy = policy
        self._stretched_s = 0.0
        self._needed_s = 0.0  # by the last write

    @property
    def length_s(self) -> float:
        return max(self._policy.lease_s, self._stretched_s)

    def length_after_s(self, previous_s: float) -> float:
        """The length for a takeover from a master whose lease had this length."""
        return max(self.length_s, min(2 * previous_s, self._policy.stretched_s_max))

    def note_claim(self, written_s: float) -> None:
        """Note the length with which this master has taken the job over."""
        self._stretched_s = max(self._stretched_s, written_s)

    def note_write(self, took_s: float) -> None:
        """Note how long a write has taken. It at most doubles the lease: it can be a rare pause."""
        self._needed_s = min(WRITES_PER_LEASE * took_s, self.length_after_s(self.length_s))
        self._stretched_s = max(self._stretched_s, self._needed_s)

    def note_renewal(self) -> None:
        self._stretched_s = max(STRETCH_KEPT * self._stretched_s, self._needed_s)

    def note_predecessor_gone(self) -> None:
        """Note that the takeover was needed, so it was no sign of overload."""
        self._stretched_s = self._needed_s
