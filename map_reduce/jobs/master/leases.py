"""Chooses the length of the leases that a node's masters write.

Each renewal is a write to a record: two messages to each of its members. A master
renews its lease three times within its length. If a hundred masters did that with short leases, the
ring would do nothing else; renewals would come late, watchers would take over the jobs, and that is
even more work. So all masters of a node together renew ``RENEWALS_PER_S_MAX`` leases a second. With
many masters, leases are longer; the record contains the length, and watchers read it there. Leases
are also longer if the node runs late.

If a master's process has ended, its address refuses connections. Other nodes notice that at once,
whatever the lease.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from map_reduce.messages.timeouts import LEASE_TIMES_MAX, RENEWALS_PER_LEASE, RENEWALS_PER_S_MAX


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
