"""Mutants of the block layer, each of which omits one rule of the protocol.

A judge that never reports a violation proves nothing, so the tests use these mutants to show that
the judge detects bugs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from map_reduce.dht.blocks.anti_entropy import ArcPlan
from map_reduce.dht.blocks.effects import BlockProcedure, StorePiece
from map_reduce.dht.blocks.handoff import HandoffPlan, plan_misplaced_blocks
from map_reduce.dht.blocks.repair_plan import RepairPlanner, RepairReport
from map_reduce.dht.blocks.transfer import StoreResult, read, request, send, store
from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.ring.placement import majority, replica_group
from map_reduce.dht.transport import Ask
from map_reduce.errors import BlockMissingError, ClusterError, Unreachable
from map_reduce.messages import (
    BlockChunk,
    BlockRef,
    CompareArc,
    DamagedBlock,
    EndedJob,
    FindMissingBlocks,
    GetArcs,
    GetChunk,
    Message,
    NoBlock,
    Rejected,
    names,
)
from map_reduce.messages.identifiers import Member, identifier_of


def store_once(
    ref: BlockRef,
    line: Sequence[Member],
    *,
    replicas: int,
    me: Member | None = None,
    piece_bytes: int,
) -> BlockProcedure[StoreResult]:
    """Store a block incorrectly, by acknowledging it after the first copy."""
    group = replica_group(line, replicas)
    for member in group:
        try:
            yield from send(ref, member, piece_bytes=piece_bytes)
        except ClusterError:
            continue
        return StoreResult(group, (member,))
    raise Unreachable("nobody takes it")


def store_one_too_few(
    ref: BlockRef, line: Sequence[Member], *, replicas: int, **how: Any
) -> BlockProcedure[StoreResult]:
    """Store an intermediate block incorrectly, with two copies instead of the required three."""
    fewer = min(replicas, 4) if names.is_intermediate(ref.name) else replicas
    stored = yield from store(ref, line, replicas=fewer, **how)
    return stored._replace(group=replica_group(line, replicas))


def read_unchecked(
    ref: BlockRef, line: Sequence[Member], *, piece_bytes: int
) -> BlockProcedure[None]:
    """Read a block incorrectly, by accepting the first response without verifying its digest."""
    for source in line:
        for offset in range(0, max(ref.size_bytes, 1), piece_bytes):
            try:
                ask = Ask(source, GetChunk(ref.name, offset, piece_bytes))
                reply = yield from request(ask, BlockChunk, NoBlock)
            except ClusterError:
                break
            if isinstance(reply, NoBlock):
                break
            yield StorePiece(ref, offset, reply.data)
        else:
            return
    raise BlockMissingError("nobody has it")


class NeverRepairs(RepairPlanner):
    """A mutant that never replaces missing copies."""

    def step(self) -> BlockProcedure[RepairReport]:
        repaired, unrepaired = yield from self._check_blocks()
        return RepairReport(None, repaired, unrepaired)


class KeepsStrays(RepairPlanner):
    """A mutant that keeps blocks whose replica group does not include this member."""

    def _plan_misplaced_blocks(self) -> BlockProcedure[HandoffPlan]:
        yield from ()
        return HandoffPlan()


class NeverFetches(RepairPlanner):
    """A mutant in which an owner does not fetch the blocks that it is missing."""

    def _plan_arc(
        self, predecessor: Member, successors: Sequence[Member]
    ) -> BlockProcedure[ArcPlan]:
        plan = yield from super()._plan_arc(predecessor, successors)
        missing = {fetch.ref for fetch in plan.fetches}
        sends = tuple(send for send in plan.sends if send.ref not in missing)
        return plan._replace(fetches=(), sends=sends)


class DeletesEarly(RepairPlanner):
    """A mutant that deletes a surplus copy as soon as a majority of the group has the block."""

    def _plan_misplaced_blocks(self) -> BlockProcedure[HandoffPlan]:
        plan = yield from super()._plan_misplaced_blocks()
        few = yield from plan_misplaced_blocks(
            self.me, self._inventory, self.deletions, set(), replicas=majority(self._replicas)
        )
        early = []
        for ref in few.discards:
            try:
                line = yield from lookup(identifier_of(ref.name), [self.me])
            except ClusterError:
                continue
            if self.me not in replica_group(line, self._replicas):
                early.append(ref)
        return plan._replace(discards=tuple(dict.fromkeys((*plan.discards, *early))))


class CountsSurplusCopies(RepairPlanner):
    """A mutant that still reports a copy to its peers when it is about to delete that copy."""

    def handle(self, message: CompareArc | GetArcs | FindMissingBlocks | DamagedBlock) -> Message:
        surplus = self._surplus
        self._surplus = set()
        reply = super().handle(message)
        self._surplus = surplus
        return reply


class ForgetsDeletions(RepairPlanner):
    """A mutant that does not remember which jobs were deleted."""

    def ended(self, job: EndedJob, age_s: float = 0.0) -> bool:
        return True


class NeverChecks(RepairPlanner):
    """A mutant that never checks the blocks on its disk for damage."""

    def _check_blocks(self) -> BlockProcedure[tuple[tuple[str, ...], tuple[str, ...]]]:
        yield from ()
        return (), ()


class LeavesWithoutHandover(RepairPlanner):
    """A mutant that leaves the ring without handing over its blocks."""

    def _hand_off_blocks(self) -> BlockProcedure[tuple[str, ...]]:
        yield from ()
        return ()


class AcceptsAfterHandOver(RepairPlanner):
    """A mutant that still accepts new blocks after its handover."""

    def find_rejection_reason(self, ref: BlockRef) -> Rejected | None:
        has_handed_over = self._has_handed_over
        self._has_handed_over = False
        refusal = super().find_rejection_reason(ref)
        self._has_handed_over = has_handed_over
        return refusal


@dataclass(frozen=True)
class BlockMutant:
    """The implementations that a simulated run uses. The defaults are the production code.

    Attributes:
        checks: whether a store verifies the blocks that it receives.
        writes_before_ack: whether a node writes a chunk to disk before acknowledging it.
    """

    planner: type[RepairPlanner] = RepairPlanner
    store: Callable[..., Any] = store
    read: Callable[..., Any] = read
    checks: bool = True
    writes_before_ack: bool = True


UNMUTATED = BlockMutant()

MUTANTS = {
    "acknowledge-one-copy": BlockMutant(store=store_once),
    "one-intermediate-copy-too-few": BlockMutant(store=store_one_too_few),
    "acknowledge-before-keeping": BlockMutant(writes_before_ack=False),
    "read-unchecked": BlockMutant(read=read_unchecked),
    "keep-unchecked": BlockMutant(checks=False),
    "never-repair": BlockMutant(NeverRepairs),
    "keep-strays": BlockMutant(KeepsStrays),
    "never-fetch": BlockMutant(NeverFetches),
    "delete-early": BlockMutant(DeletesEarly),
    "mark-nothing": BlockMutant(CountsSurplusCopies),
    "forget-deletions": BlockMutant(ForgetsDeletions),
    "never-check-disks": BlockMutant(NeverChecks),
    "leave-without-hand-over": BlockMutant(LeavesWithoutHandover),
    "take-after-hand-over": BlockMutant(AcceptsAfterHandOver),
}
"""The block mutants, by their names on the command line."""
