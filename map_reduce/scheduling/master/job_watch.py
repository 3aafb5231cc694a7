"""Decides when a watcher takes over a job from an unresponsive master.

    the master responds ─▶ do nothing
    it does not respond, or denies being the master
        └─▶ read the job's record
              changed since the last read    ─▶ a master is active: start again
              unchanged for the whole lease  ─▶ take over

- The master renews its lease by writing the record, so even a watcher that cannot reach the master
  can see that it is active. Two nodes that cannot reach each other therefore do not keep taking a
  job from one another.
- A master confirms its role only while it can write to the record. If it is cut off from the
  record's members, it must not hold back watchers that can still reach them.
- The lease duration affects only speed, not correctness. A watcher measures it with its own clock,
  starting from its own first read. A compare-and-set on the epoch decides which node takes over.
- Watchers are *staggered* by their rank among the nodes that could take over, according to each
  watcher's own view. Usually one tries, and the others see that it has succeeded. If two try
  concurrently, one of them merely wastes a write.
- A watcher does not wait for a master that has resigned, that has restarted and does not know the
  job, or whose address refuses connections.
- The record contains the lease duration, because a master of many jobs renews each lease less
  often. A watcher that is lagging waits longer, since the delay may be its own. With a longer
  lease, watchers are staggered further apart and read less often, because a read can make a slow
  write fail.
"""

from __future__ import annotations

from enum import Enum

from map_reduce.dht.records.lease import Lease
from map_reduce.messages.timeouts import STRETCHED_LEASE_TIMES_MAX, TAKEOVER_STAGGER_S


class WatchStep(Enum):
    """The next action of a watcher for a job."""

    REST = "rest"
    READ = "read"  # read the job's record
    TAKE = "take"  # take over the job from the last known epoch


class JobWatch:
    """A watcher's view of one job's master and lease.

    Args:
        lease_s: how long to wait for an unresponsive master, unless the record specifies a longer
            lease.
        now_s: the current time on the watcher's monotonic clock.
    """

    def __init__(self, lease_s: float, now_s: float) -> None:
        self.lease = Lease()
        self._lease_s = lease_s
        self._version = 0  # the record's version at the last read
        self._changed_s = now_s  # time of the last record change or response from the master
        self._read_s = now_s
        self._silent = False
        self._denied = False

    @property
    def has_live_master(self) -> bool:
        """Whether the job has a master that is not known to be unresponsive."""
        return self.lease.master is not None and not self._silent

    def record_response(self, epoch: int, now_s: float) -> None:
        """Record that the known master has responded with the given epoch."""
        if epoch >= self.lease.epoch:
            self._changed_s = now_s
            self._silent = self._denied = False

    def record_no_response(self, denied: bool) -> None:
        """Record that the master has not confirmed its role.

        Args:
            denied: whether its process has exited, or it says that it is not the master.
        """
        self._silent = True
        self._denied = self._denied or denied

    def update_from_record(self, lease: Lease, version: int, now_s: float) -> None:
        """Update this view with the lease that was read from the job's record."""
        self._read_s = now_s
        # Ignore reads that show nothing new. A record that was never written has version 0.
        if version <= max(0, self._version):
            return
        if (lease.epoch, lease.master) != (self.lease.epoch, self.lease.master):
            # A new master has to be polled before it can count as unresponsive.
            self._silent = self._denied = False
        self._version = version
        self.lease = lease
        self._changed_s = now_s

    def record_other_master(self, lease: Lease, now_s: float) -> None:
        """Record that another node holds the lease that this node held or tried to claim."""
        if lease.epoch >= self.lease.epoch:
            self.lease = lease
            self._changed_s = now_s
            self._silent = self._denied = False

    def step(self, now_s: float, rank: int, late_s: float = 0.0) -> WatchStep:
        """Return the watcher's next action for this job.

        Args:
            rank: the number of nodes that should try to take over before this one.
            late_s: extra time to wait for the master, because this watcher is lagging.
        """
        if self.has_live_master:
            return WatchStep.REST
        lease_s = self._lease_s
        wait_s = 0.0
        if self.lease.epoch == 0 or (self.lease.master is not None and not self._denied):
            recorded_s = min(self.lease.lease_s, STRETCHED_LEASE_TIMES_MAX * self._lease_s)
            lease_s = wait_s = max(self._lease_s, recorded_s) + late_s
        due_s = self._changed_s + wait_s + rank * TAKEOVER_STAGGER_S * lease_s / self._lease_s
        if now_s < due_s:
            read_lately = now_s - self._read_s < lease_s / 3
            return WatchStep.REST if read_lately or not self._silent else WatchStep.READ
        return WatchStep.TAKE if self._read_s >= due_s else WatchStep.READ
