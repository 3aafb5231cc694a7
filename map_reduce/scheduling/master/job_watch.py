"""Decides when a watcher takes a job over from a silent master.

    the master answers ─▶ do nothing
    it is silent, or says that it is not the master
        └─▶ read the job's record
              it has changed since it was last read ─▶ a master is at work: start again
              it has not, for as long as the lease  ─▶ take over

- The master renews its lease by writing the record, so a watcher that cannot reach the master still
  sees in the record that it is at work. So two nodes that can't reach each other don't keep taking
  a job from one another.
- A master answers only while it can write to the record. If it has lost the record's members, it
  must not stop watchers that can still reach them.
- The length of a lease affects only speed, not correctness. A watcher counts the seconds by its own
  clock, from its own first look; the compare-and-set of the epoch decides which node takes over.
- Watchers are *staggered* by their rank among the nodes that could take over, as this watcher sees
  them. So usually one tries and the others see its success. If two try at once, one of them only
  wastes a write.
- A watcher does not wait for a master that has resigned, that was restarted and does not know the
  job, or whose address refuses connections.
- The record contains the length of the lease: a master of many jobs renews each lease less often. A
  watcher that runs late itself waits longer, since it may be the slow one. With a longer lease,
  watchers are staggered further and read less often, because a read can make a slow write fail.
"""

from __future__ import annotations

from enum import Enum

from map_reduce.dht.records.lease import Lease
from map_reduce.messages.timeouts import STRETCHED_LEASE_TIMES_MAX, TAKEOVER_STAGGER_S


class WatchStep(Enum):
    """The next action of a watcher for a job."""

    REST = "rest"
    READ = "read"  # read the job's record
    TAKE = "take"  # take the job over, from the last epoch seen


class JobWatch:
    """One watcher's knowledge of one job.

    Args:
        lease_s: how long to wait for a silent master, unless the record says longer.
        now_s: this watcher's own clock, monotonic.
    """

    def __init__(self, lease_s: float, now_s: float) -> None:
        self.lease = Lease()
        self._lease_s = lease_s
        self._version = 0  # of the record when it was last read
        self._changed_s = now_s  # when the record last changed, or the master last answered
        self._read_s = now_s
        self._silent = False
        self._denied = False

    @property
    def has_live_master(self) -> bool:
        """Whether the job has a master and it is not silent."""
        return self.lease.master is not None and not self._silent

    def note_answer(self, epoch: int, now_s: float) -> None:
        """Note an answer of the known master, with its epoch."""
        if epoch >= self.lease.epoch:
            self._changed_s = now_s
            self._silent = self._denied = False

    def note_silence(self, denied: bool) -> None:
        """Note that the master is silent. ``denied``: it has ended, or is no longer the master."""
        self._silent = True
        self._denied = self._denied or denied

    def note_record(self, lease: Lease, version: int, now_s: float) -> None:
        """Note the lease that was read from the job's record."""
        self._read_s = now_s
        if version <= max(0, self._version):
            return  # nothing new; a record that was never written has version 0
        if (lease.epoch, lease.master) != (self.lease.epoch, self.lease.master):
            self._silent = self._denied = False  # another master: ask it first
        self._version = version
        self.lease = lease
        self._changed_s = now_s

    def note_other_master(self, lease: Lease, now_s: float) -> None:
        """Note that this node tried to be master, or was it, and the record names another one."""
        if lease.epoch >= self.lease.epoch:
            self.lease = lease
            self._changed_s = now_s
            self._silent = self._denied = False

    def step(self, now_s: float, rank: int, late_s: float = 0.0) -> WatchStep:
        """Return the next action.

        Args:
            rank: how many nodes should try before this one.
            late_s: extra time for the master, since this watcher runs late itself.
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
