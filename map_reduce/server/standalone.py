"""Replaces the ring and the repair in a script's own node, which never has neighbours.

Without neighbours, there is nothing to maintain, to copy or to move. What is left are a few rules
about jobs that have ended, which this module shares with the repair of blocks and the repair of
records. It exists so that a short script need not import these two and the ring, which would take
it 5 ms. All other nodes use ``clustered.py``, and so does a script's node with a data folder.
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
    No,
    Route,
)
from map_reduce.messages.identifiers import Identifier, Member
from map_reduce.server.configs import ClusterConfig, NodeConfig

if TYPE_CHECKING:
    from map_reduce.dht.ring.service import RingService


class StandaloneRing:
    """A ring of one node (the methods of :class:`~map_reduce.dht.ring.service.RingService` that it
    needs)."""

    def __init__(self, peers: Peers, clock: Clock, cluster: ClusterConfig) -> None:
        self._peers = peers
        self._clock = clock
        self._cluster = cluster
        self._me = peers.member

    @cached_property
    def _whole(self) -> RingService:
        from map_reduce.server.clustered import build_ring  # late: for a quick start

        ring = build_ring(self._peers, self._clock, self._cluster)
        ring.create()
        return ring

    def handle(self, message: Message, sender: Member | None) -> Message | None:
        """Answer a message of the ring; None for any other message."""
        if isinstance(message, FindSuccessor):
            return Route(True, (self._me,))
        return self._whole.handle(message, sender)

    def view(self) -> tuple[Member, tuple[Member, ...]]:
        return self._me, (self._me,)

    def members(self) -> tuple[Member, ...]:
        return (self._me,)

    def locate(self, target: Identifier) -> tuple[Member, ...]:
        return (self._me,)


class StandaloneRepair:
    """Deletes the blocks of ended jobs (the methods of
    :class:`~map_reduce.dht.blocks.repair.BlockRepair` that this needs). There are no copies to
    repair."""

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
        self._room = room
        self._end_job = end_job
        self.deletions = DeletedJobs(clock.now_s, config.deleted_jobs_max)
        store.watch(changed)

    def handle(self, message: Message) -> No:
        """Answer a node that compares its blocks with this one's."""
        return No("this node is the only one of its ring")

    def refuses(self, ref: BlockRef) -> No | None:
        """The reason why a block must not be stored, or None."""
        return self.deletions.refusal(ref, self._store.ref_of(ref.name), self._me)

    def ended(self, ended: EndedJob) -> None:
        """Delete the blocks of an ended job, and let none of them come back."""
        self.deletions.note(ended)
        self._end_job(ended.job_id, ended.blocks)

    def problems(self) -> tuple[HealthProblem, ...]:
        """Return the problems of such a node: it can only lack space."""
        shortage = self._room.shortage()
        return (HealthProblem("disk", shortage),) if shortage else ()


class StandaloneRecords:
    """Forgets records of deleted jobs (for
    :class:`~map_reduce.dht.records.repair.RecordRepair`)."""

    def __init__(self, own: LocalReplica, config: NodeConfig) -> None:
        self._own = own
        self._names_max = config.deleted_jobs_max
        self._has_begun = False

    def step(self) -> None:
        """Forget old records, except at the first call, when there are none."""
        if self._has_begun:
            from map_reduce.dht.records.repair import (
                forget_expired_names,  # late: short scripts do not need it
            )

            forget_expired_names(self._own, self._names_max)
        self._has_begun = True
