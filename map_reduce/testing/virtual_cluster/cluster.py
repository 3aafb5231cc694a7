"""Holds the state that all nodes of a simulated run share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec

from map_reduce.dht.records.record import Birth
from map_reduce.messages import (
    AttemptEnded,
    AttemptId,
    BlockRef,
    DeleteStageData,
    JobSpec,
    names,
)
from map_reduce.messages.identifiers import Identifier, Member
from map_reduce.scheduling.jobs.effects import Commit, SchedulerEffect
from map_reduce.scheduling.jobs.events import Committed, Event, NodeSlots
from map_reduce.scheduling.jobs.scheduler import JobScheduler
from map_reduce.testing.virtual_cluster.work import SimulatedWork
from map_reduce.testing.virtual_cluster.world import VirtualProcess, World
from map_reduce.workers.interface import WorkerPool


class SimulatedAttempt(msgspec.Struct):
    """The observed history of one attempt, used to check the run's invariants."""

    attempt: AttemptId
    node: int
    began_s: float
    ended_s: float | None = None
    failed: bool = False
    # Whether the attempt failed because it could not use some of its map outputs.
    rejected_sources: bool = False
    # The partition bounds and the ``again`` flag that a map attempt was sent.
    bounds: bytes | None = None
    again: bool = False
    # The records that a map attempt kept, after returning any others to the scheduler.
    records: range = range(0)
    # The start and end time of each call.
    calls: list[tuple[float, float]] = msgspec.field(default_factory=list)


class ObservedScheduler(JobScheduler):
    """A scheduler that records the events it receives, so that a run's rules can be checked.

    Attributes:
        reported: the attempts whose outcomes this scheduler has received.
        written: the map attempts whose outputs it has committed to the ledger.
    """

    def __init__(self, spec: JobSpec, **settings: Any) -> None:
        super().__init__(spec, **settings)
        self.reported: set[AttemptId] = set()
        self.written: set[AttemptId] = set()
        self._being_written: dict[int, Commit] = {}

    def handle(self, event: Event, now_s: float) -> tuple[SchedulerEffect, ...]:
        if isinstance(event, AttemptEnded):
            self.reported.add(event.attempt)
        if isinstance(event, Committed) and (batch := self._being_written.pop(event.number, None)):
            wins = (win for _, shard in batch.shards for win in shard.maps + shard.runs)
            stage = self.ledger.stage.number
            self.written.update(win.attempt(self.spec.job_id, stage) for win in wins)
        effects = super().handle(event, now_s)
        self._being_written.update((e.number, e) for e in effects if isinstance(e, Commit))
        return effects


@dataclass
class SimulatedCluster:
    """The state that all nodes of a simulated run share: the job, its blocks, and observations."""

    world: World
    work: SimulatedWork
    spec: Any = None
    birth: Birth | None = None
    listed: Callable[[], tuple[NodeSlots, ...]] = tuple
    runs: list[SimulatedAttempt] = field(default_factory=list)
    schedulers: list[ObservedScheduler] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    # The contents of all blocks in the ring, by name.
    blocks: dict[str, bytes] = field(default_factory=dict)
    # A hook that is called with the name of each new block.
    on_store: Callable[[str], None] = lambda name: None
    # An optional factory for worker pools, which replaces ``SimulatedPool``.
    create_pool: Callable[..., WorkerPool] | None = None
    takeovers: int = 0
    # The highest epoch that any scheduler has had.
    last_epoch: int = 0
    # Whether records are slow, so that attempts return unprocessed records to the scheduler.
    heavy: bool = False
    # Whether slow tasks get a backup attempt.
    backups: bool = False
    # The extra time that overloaded nodes add to their timeouts.
    allowance_s: float = 0.0

    def scheduler(self, spec: JobSpec, **settings: Any) -> JobScheduler:
        scheduler = self.create_scheduler(spec, **settings)
        self.schedulers.append(scheduler)
        is_first_of_master = settings["timeline"] is None
        self.takeovers += scheduler.epoch > 1 and is_first_of_master
        self.last_epoch = max(self.last_epoch, scheduler.epoch)
        return scheduler

    def create_scheduler(self, spec: JobSpec, **settings: Any) -> ObservedScheduler:
        return ObservedScheduler(spec, **settings)

    def members(self) -> tuple[Member, ...]:
        """Return the members of the ring. All simulated nodes share the same view."""
        return tuple(node.member for node in self.listed())

    def owners(self, place: Identifier) -> VirtualProcess[tuple[Member, ...]]:
        """Return the owners of a ring position. The first node owns every position.

        This method, ``fetch_block`` and ``store_block`` implement ``RingServices``. No block is
        ever lost.
        """
        yield from ()
        return self.members()

    def fetch_block(self, ref: BlockRef) -> VirtualProcess[bytes]:
        yield from ()
        return self.blocks[ref.name]

    def store_block(self, name: str, data: bytes) -> VirtualProcess[BlockRef]:
        yield from ()
        self.on_store(name)
        return self.hold(name, data)

    def delete_stage_data(self, message: DeleteStageData) -> None:
        """Delete a stage's blocks from all nodes immediately.

        If the message was sent too early, a later read of these blocks fails and exposes the bug.
        """
        prefixes = tuple(names.stage_prefixes(message.job_id, message.shuffles, message.outputs))
        for name in [name for name in self.blocks if name.startswith(prefixes)]:
            del self.blocks[name]

    def hold(self, name: str, data: bytes) -> BlockRef:
        self.blocks[name] = data
        return self.ref_of(name)

    def ref_of(self, name: str) -> BlockRef:
        return BlockRef(name, len(self.blocks[name]), b"")

    def refs(self) -> tuple[BlockRef, ...]:
        return tuple(map(self.ref_of, self.blocks))
