"""Provides minimal replacements for the ring and for repair in an embedded node.

An embedded node never has neighbours, so there is nothing to maintain, replicate or move. Only a
few rules about finished jobs remain, which this module shares with block repair and record repair.
It exists so that a short script does not have to import those two and the ring, which would take 5
ms. All other nodes use ``clustered.py``, as does an embedded node with a data folder.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING

from map_reduce.dht.blocks.deletions import DeletedJobs
from map_reduce.dht.blocks.disk_space import DiskSpaceMonitor
from map_reduce.dht.blocks.store import BlockStore
from map_reduce.dht.records.replica import LocalReplica
from map_reduce.dht.transport import Clock
from map_reduce.dht.transport.peers import Peers
from map_reduce.messages import (
    BlockRef,
    EndedJob,
    FindSuccessor,
    HealthProblem,
    Message,
    Rejected,
    Route,
)
from map_reduce.messages.identifiers import Identifier, Member
from map_reduce.server.configs import ClusterConfig, NodeConfig

if TYPE_CHECKING:
    from map_reduce.dht.ring.service import RingService


class StandaloneRing:
    """A ring with a single node.

    It implements the subset of :class:`~map_reduce.dht.ring.service.RingService` that an embedded
    node needs.
    """

    def __init__(self, peers: Peers, clock: Clock, cluster: ClusterConfig) -> None:
        self._peers = peers
        self._clock = clock
        self._cluster = cluster
        self._me = peers.member

    @cached_property
    def _full_ring(self) -> RingService:
        # Import the real ring lazily, to keep startup fast.
        from map_reduce.server.clustered import build_ring

        ring = build_ring(self._peers, self._clock, self._cluster)
        ring.create()
        return ring

    def handle(self, message: Message, sender: Member | None) -> Message | None:
        """Handle a ring message and return the reply. Return None for any other message."""
        if isinstance(message, FindSuccessor):
            return Route(owns=True, members=(self._me,))
        return self._full_ring.handle(message, sender)

    def view(self) -> tuple[Member, tuple[Member, ...]]:
        return self._me, (self._me,)

    def members(self) -> tuple[Member, ...]:
        return (self._me,)

    def locate(self, target: Identifier) -> tuple[Member, ...]:
        return (self._me,)


class StandaloneRepair:
    """Deletes the blocks of finished jobs on a single node, which has no replicas to repair.

    It implements the subset of :class:`~map_reduce.dht.blocks.repair.BlockRepair` that an embedded
    node needs.
    """

    def __init__(
        self,
        me: Member,
        store: BlockStore,
        clock: Clock,
        config: NodeConfig,
        end_job: Callable[[str, bool], object],
        changed: Callable[[str], None],
        room: DiskSpaceMonitor,
    ) -> None:
        self._me = me
        self._store = store
        self._disk_monitor = room
        self._end_job = end_job
        self.deletions = DeletedJobs(clock.now_s, config.deleted_jobs_max)
        store.watch(changed)

    def handle(self, message: Message) -> Rejected:
        """Reject a repair request, because this node has no peers to compare blocks with."""
        return Rejected("this node is the only one of its ring")

    def refuses(self, ref: BlockRef) -> Rejected | None:
        """Return a Rejected reply if the block must not be stored, or None if it can be."""
        return self.deletions.refusal(ref, self._store.ref_of(ref.name), self._me)

    def ended(self, ended: EndedJob) -> None:
        """Delete a finished job's blocks, and prevent them from being stored again."""
        self.deletions.record(ended)
        self._end_job(ended.job_id, ended.blocks)

    def problems(self) -> tuple[HealthProblem, ...]:
        """Return the node's health problems. The only possible one is low disk space."""
        shortage = self._disk_monitor.describe_shortage()
        return (HealthProblem("disk", shortage),) if shortage else ()


class StandaloneRecords:
    """Purges the records of deleted jobs on a single node.

    It replaces :class:`~map_reduce.dht.records.repair.RecordRepair` in an embedded node.
    """

    def __init__(self, own: LocalReplica, config: NodeConfig) -> None:
        self._own = own
        self._names_max = config.deleted_jobs_max
        self._has_started = False

    def step(self) -> None:
        """Purge expired records. The first call does nothing, because none can have expired yet."""
        if self._has_started:
            # Import this lazily, because short scripts exit before they need it.
            from map_reduce.dht.records.repair import forget_expired_names

            forget_expired_names(self._own, self._names_max)
        self._has_started = True
