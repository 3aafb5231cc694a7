"""The world of the block simulator: all nodes of a ring, and their disks."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import cast

from map_reduce.dht.blocks.repair import RepairPace
from map_reduce.dht.blocks.service import STORE_RETRY_S, STORE_S_MAX
from map_reduce.dht.transport import Procedure, translate_effects
from map_reduce.dht.transport.effects import Sleep
from map_reduce.errors import Unreachable
from map_reduce.messages import BlockRef
from map_reduce.messages.identifiers import Address, Identifier, Member, digest_of, identifier_of
from map_reduce.testing.virtual_cluster.world import (
    SECOND_US,
    WRITTEN,
    RandomStream,
    VirtualProcess,
)
from simulation.blocks.disk import Disk
from simulation.blocks.judge import BlockJudge
from simulation.blocks.mutants import BlockMutant
from simulation.blocks.plan import BlockPlan
from simulation.blocks.process import BlockProcess, DiskWorld
from simulation.blocks.user import BlockUser, store_on_ring


class BlockWorld(DiskWorld):
    """The complete state of one block simulation: nodes, disks, network and judges."""

    def __init__(self, plan: BlockPlan, mutant: BlockMutant, *, readable: bool = False) -> None:
        addresses = [Address(f"n{number}", 1) for number in range(plan.nodes)]
        super().__init__(plan.settings(), addresses, readable=readable)
        self.mutant = mutant
        self.replicas = plan.replicas
        self.persistent = plan.persistent
        self.blocks = BlockJudge(self)
        self.disk_draws = RandomStream(plan.seed, "disks")
        self.disks = [Disk(partial(self._changed, number)) for number in range(plan.nodes)]
        self.blackout_until_us = 0
        self.pace = RepairPace(
            settle_s=3.0, interval_s=15.0, bytes_per_s_max=400.0, handover_s_max=5.0
        )
        self.piece_bytes = 16

    def new_process(self, number: int, incarnation: int) -> BlockProcess:
        return BlockProcess(self, number, incarnation)

    def node(self, number: int) -> BlockProcess | None:
        """Return the node's process, or None if the node is down."""
        return cast("BlockProcess | None", self.process(number))

    def nodes(self) -> list[BlockProcess]:
        """Return the processes that are up."""
        return [cast("BlockProcess", process) for process in self.processes()]

    def end(self, number: int, *, disk_lost: bool = False, in_order: bool = False) -> None:
        """Terminate the node's process, and wipe its disk if it is lost or not persistent."""
        process = self.node(number)
        if process is not None:
            process.up = False
        disk = self.disks[number]
        disk.busy_until_us = self.now_us
        self.blocks.ended(number)
        if disk_lost or number not in self.persistent:
            self.blocks.loses(number, in_order=in_order)
            disk.wipe()

    def store_block(
        self, name: str, data: bytes, look_up: Callable[[Identifier], Procedure[tuple[Member, ...]]]
    ) -> VirtualProcess[BlockRef]:
        """Store a block, retrying for a limited time as ``dht/blocks/service.py`` does."""
        ref = BlockRef(name, len(data), digest_of(data))
        self.blocks.history(ref, data)
        deadline_us = self.now_us + int(STORE_S_MAX * SECOND_US)
        while True:
            line = look_up(identifier_of(name))
            try:
                procedure = store_on_ring(self, line, ref, None)
                stored = yield from translate_effects(procedure, BlockUser(data).grant)
            except Unreachable:
                if self.now_us >= deadline_us:
                    raise
                yield Sleep(STORE_RETRY_S)
            else:
                self.blocks.acknowledged(name, stored)
                return ref

    def _changed(self, number: int, name: str) -> None:
        present = name in self.disks[number].files
        self.trace.record(self.now_us, WRITTEN, number, int(present))
        if self.trace.lines is not None:
            self.log(f"    n{number} {'has' if present else 'has no more'} {name}")
        self.blocks.changed(number, name)
