"""A simulated node that has a disk, and runs the production block repair in virtual time."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar, cast

from map_reduce.dht.blocks.assembly import BlockBuilder
from map_reduce.dht.blocks.effects import UseDisk
from map_reduce.dht.blocks.repair import BlockRepair, RepairPace
from map_reduce.dht.blocks.repair_plan import RepairPlanner
from map_reduce.dht.blocks.store import BlockStore, MemoryBlockStore
from map_reduce.dht.blocks.upload_cache import UploadCache
from map_reduce.dht.blocks.writer import BlockWriter
from map_reduce.dht.transport import Ask, translate_effects
from map_reduce.dht.transport.effects import Sleep
from map_reduce.errors import Refused
from map_reduce.messages import (
    BlockRef,
    BuildBlocks,
    ChunkStored,
    GetChunk,
    Message,
    PutChunk,
    names,
)
from map_reduce.messages.identifiers import Member
from map_reduce.server.handlers import block_handlers
from map_reduce.testing.virtual_cluster.world import SECOND_US, RandomStream, VirtualProcess
from simulation.blocks.disk import Disk, Store
from simulation.blocks.judge import BlockJudge
from simulation.blocks.mutants import BlockMutant
from simulation.blocks.user import await_reply
from simulation.ring.process import MemberProcess
from simulation.ring.world import RingWorld

T = TypeVar("T")

ROUND_S = 20.0

SPARE_BYTES = 100
"""Free space for cached upload parts. It is small, so that nodes have to evict some parts."""

HELD_POLL_S = 0.05

DISK_US = (50, 10_000)
SLOW_DISK_US = (100_000, 6_000_000)


class _UnusedTransport(NamedTuple):
    """A transport stub that fails if used, because the simulator drives the repair steps itself."""

    member: Member

    def ask(self, ask: Ask, timeout_s: float | None = None) -> Message:
        raise AssertionError(f"{ask} takes its time")


class DiskWorld(RingWorld):
    """Interface of the world in which a :class:`BlockProcess` runs. ``world.py`` implements it."""

    mutant: BlockMutant
    replicas: int
    piece_bytes: int
    pace: RepairPace
    disks: list[Disk]
    disk_draws: RandomStream
    blocks: BlockJudge
    on_relay: Callable[[int], None] | None = None
    """Called with a node's number when the node receives a request for a cached upload part."""

    @abstractmethod
    def end(self, number: int, *, disk_lost: bool = False, in_order: bool = False) -> None:
        """Terminate the node's process."""


class BlockProcess(MemberProcess):
    """One incarnation of a simulated node that stores and repairs blocks."""

    world: DiskWorld

    def __init__(self, world: DiskWorld, number: int, incarnation: int) -> None:
        super().__init__(world, number, incarnation)
        self.disk: Disk = world.disks[number]
        self.store = Store(self.disk, self._discards, checks=world.mutant.checks)
        self.planner: RepairPlanner
        self.repair = BlockRepair(
            peers=_UnusedTransport(self.ring.me),
            view=lambda: (self.ring.predecessor, self.ring.successors),
            store=cast("BlockStore", self.store),
            clock=world,
            replicas=world.replicas,
            pace=world.pace,
            end_job=self._delete_job,
            ended_jobs=self.disk,
            changed=self.block_changed,
            planner=self._create_planner,
        )
        self.kept = UploadCache(
            MemoryBlockStore(), lambda: 0 if self.disk.full else SPARE_BYTES, world.now_s
        )
        writer = BlockWriter(
            cast("BlockStore", self.store), self.repair.refuses, self.repair.deletions, self.kept
        )
        self._builder = BlockBuilder(
            writer,
            lambda member: True,
            lambda steps: self.run(
                translate_effects(steps, self._grant), lambda result, error: None
            ),
            lambda name: None,
            world.piece_bytes,
        )
        self._answers = block_handlers(
            writer,
            self.repair,
            lambda steps: translate_effects(steps, self._grant),
            submit=self._submit,
        )
        self.leaving = False
        self._stepping_since_us = 0
        self._in_order = False
        world.start_process(self, self._run_repair())

    def _create_planner(self, *arguments: Any, **keywords: Any) -> RepairPlanner:
        kind = self.world.mutant.planner
        self.planner = kind(
            *arguments, **keywords, round_s=ROUND_S, piece_bytes=self.world.piece_bytes
        )
        return self.planner

    def handle(
        self, message: Message, sender: Member | None
    ) -> Message | VirtualProcess[Any] | None:
        if (reply := super().handle(message, sender)) is not None:
            return reply
        if isinstance(message, BuildBlocks):
            return self._await_build(message)
        if (
            isinstance(message, GetChunk)
            and names.is_cached_upload(message.name)
            and self.world.on_relay
        ):
            self.world.on_relay(self.number)
        acknowledges_early = not self.world.mutant.writes_before_ack
        if (
            acknowledges_early
            and isinstance(message, PutChunk)
            and not names.is_cached_upload(message.ref.name)
        ):
            return self.repair.refuses(message.ref) or self._acknowledge_early(message)
        handler = self._answers.get(type(message))
        return None if handler is None else handler(message)

    def _await_build(self, order: BuildBlocks) -> VirtualProcess[Message]:
        """Respond to a build request once the build is over, or after ``order.hold_s``."""
        until_s = self.world.now_s() + order.hold_s
        while self._builder.is_building(order.name) and self.world.now_s() < until_s:
            yield Sleep(HELD_POLL_S)
        return self._builder.handle(order)

    def _acknowledge_early(self, message: PutChunk) -> Message:
        """Acknowledge a chunk before it is on disk. Only a mutant does this."""
        put = partial(self.store.put_chunk, message.ref, message.offset, message.data)
        self.run(self.on_disk(put), lambda whole, error: None)
        return ChunkStored(message.offset + len(message.data) == message.ref.size_bytes)

    def _submit(self, job_id: str, spec: BlockRef) -> None:
        """Hook that is called when the node receives a new job's specification."""

    def block_changed(self, name: str) -> None:
        """Hook that is called after a block is written or removed."""

    def _delete_job(self, job_id: str, blocks: bool) -> None:
        prefixes = [names.job_prefix(job_id)] if blocks else names.temporary_prefixes(job_id)
        for prefix in prefixes:
            self.store.delete_prefix(prefix)

    def knows_job_finished(self, name: str) -> bool:
        """Return whether the node knows that it must delete this block of a finished job."""
        blocks = self.disk.ends.get(names.get_job_id(name))
        return blocks is not None and (blocks or names.is_temporary(name))

    def _run_repair(self) -> VirtualProcess[None]:
        """Run repair steps until the node starts to leave, then hand over its blocks and leave."""
        world = self.world
        name = self.ring.me.address.host
        while not self.leaving:
            yield self._pause(SECOND_US)
            if not self.leaving:
                self._stepping_since_us = world.now_us
                report = yield from translate_effects(self.repair.steps(), self._grant)
                if report.repair_pass is not None:
                    world.log(f"{name} looked: {report.repair_pass}")
        problems = yield from translate_effects(self.repair.handover_procedure(), self._grant)
        world.log(f"{name} handed over: {problems}")
        # A node that is alone in its ring hands nothing over, so its departure is not graceful.
        self._in_order = self.planner.leaving and not problems
        super().leave()

    def _grant(self, effect: Ask | UseDisk | Sleep) -> VirtualProcess[Any]:
        match effect:
            case Ask():
                return (yield from await_reply(effect))
            case UseDisk(call):
                return (yield from self.on_disk(call))
            case Sleep():
                return (yield effect)

    def _discards(self, name: str) -> None:
        """Notify the judge that a surplus copy is about to be deleted."""
        self.world.blocks.discards(self.number, name, self._stepping_since_us)

    def leave(self) -> None:
        """Start a graceful leave: stop repair, hand over all blocks, then leave the ring."""
        self.leaving = True
        self.repair.stop()

    def left(self) -> None:
        self.world.end(self.number, in_order=self._in_order)

    def on_disk(self, call: Callable[[], T]) -> VirtualProcess[T]:
        """Wait for the simulated disk latency, then run ``call`` and return its result."""
        disk = self.disk
        world = self.world
        delay_us = world.disk_draws.heavy_tailed_int(*(SLOW_DISK_US if disk.slow else DISK_US))
        disk.busy_until_us = max(world.now_us, disk.busy_until_us) + delay_us
        yield Sleep((disk.busy_until_us - world.now_us) / SECOND_US)
        try:
            return call()
        except OSError as error:
            raise Refused(f"the disk did not take it: {error}") from error
