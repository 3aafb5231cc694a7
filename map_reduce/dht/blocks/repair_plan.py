"""Decides how a member keeps blocks replicated on their replica groups.

A *pass* applies the first two rules in ``dht/blocks/__init__.py`` once. The entry points are::

    handle, admit, ended   respond to requests immediately
    step                   verify some blocks, and then run a pass if one is due:
                               the first rule (anti_entropy.py)   report deleted jobs, fetch, send
                               the second rule (handoff.py)       discard, delete jobs, send
    hand_over              apply the third rule when the member leaves

The caller holds a lock during each step and each handler, and releases the lock while an effect is
executed. Only one step or handover runs at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import NamedTuple, TypeVar

from map_reduce.dht.blocks.anti_entropy import ArcPlan, PlannedSend, handle_compare_arc, plan_arc
from map_reduce.dht.blocks.deletions import DELETED_JOBS_MAX, DeletedJobs
from map_reduce.dht.blocks.effects import (
    BlockProcedure,
    DeleteJobBlocks,
    DiscardBlock,
    Throttle,
    TransferEffect,
    VerifyBlock,
)
from map_reduce.dht.blocks.handoff import (
    HandoffPlan,
    handle_which_missing,
    plan_leave,
    plan_misplaced_blocks,
    query_missing,
)
from map_reduce.dht.blocks.health import handle_get_arcs
from map_reduce.dht.blocks.inventory import Arc, Inventory
from map_reduce.dht.blocks.repair_schedule import RepairSchedule, RingPosition
from map_reduce.dht.blocks.scrubbing import ROUND_S, ScrubQueue
from map_reduce.dht.blocks.transfer import fetch, request, send
from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.transport import Ask, translate_effects
from map_reduce.dht.transport.effects import Sleep
from map_reduce.errors import BlockMissingError, ClusterError, Refused, Unreachable
from map_reduce.messages import (
    BlockRef,
    CompareArc,
    DamagedBlock,
    Done,
    EndedJob,
    EndJob,
    FindMissingBlocks,
    GetArcs,
    Message,
    Rejected,
)
from map_reduce.messages.identifiers import CHUNK_BYTES, Member, identifier_of

T = TypeVar("T")

SCRUB_S = 0.5
"""Maximum time that one repair step spends verifying blocks before it does other work."""

OFFERED_MAX = 64
"""Maximum number of blocks to offer to a peer in one request."""

HANDOVERS_MAX = 6
"""Maximum number of rounds in which a departing member hands over its remaining blocks."""


class RepairPass(NamedTuple):
    """The outcome of a repair pass: whether it found work, and the reasons why work remains."""

    busy: bool
    problems: tuple[str, ...]


class RepairReport(NamedTuple):
    """The outcome of a repair step.

    It contains the repair pass, if one ran, and log messages about corrupt blocks that were or were
    not replaced with an intact copy.
    """

    repair_pass: RepairPass | None
    replaced: tuple[str, ...]
    not_replaced: tuple[str, ...]


class RepairPlanner:
    """Plans one member's work in keeping blocks replicated on the right nodes.

    Args:
        place: returns the member's current predecessor and successors.
        inventory: the blocks that the member holds. The caller updates it before each step.
        unchecked: the names of the blocks that were found at startup and must be verified.
        settle_s, interval_s: see :class:`RepairSchedule`.
        round_s: see :class:`ScrubQueue`.
    """

    def __init__(
        self,
        me: Member,
        place: Callable[[], RingPosition],
        inventory: Inventory,
        *,
        now_s: Callable[[], float],
        replicas: int,
        settle_s: float,
        interval_s: float,
        unchecked: Iterable[str] = (),
        round_s: float = ROUND_S,
        piece_bytes: int = CHUNK_BYTES,
        deleted_jobs_max: int = DELETED_JOBS_MAX,
    ) -> None:
        self.me = me
        self._get_position = place
        self._inventory = inventory
        self._now_s = now_s
        self._replicas = replicas
        self._settle_s = settle_s
        self._chunk_bytes = piece_bytes
        self._schedule = RepairSchedule(settle_s, interval_s, place(), now_s())
        self._checks = ScrubQueue(unchecked, now_s(), round_s)
        self.deletions = DeletedJobs(now_s, deleted_jobs_max)
        self._surplus: set[str] = set()
        self.leaving = False
        self._has_handed_over = False
        self.behind_since_s: float | None = None
        """The time since which every repair pass has left work undone, or None."""
        self.problems: tuple[str, ...] = ()
        """The reasons why the last repair pass left work undone."""
        self.short = 0
        """The number of under-replicated blocks that the last pass found in this member's arc."""

    def handle(self, message: CompareArc | GetArcs | FindMissingBlocks | DamagedBlock) -> Message:
        if isinstance(message, DamagedBlock):
            self._checks.suspect(message.ref.name)
            return Done()
        if isinstance(message, GetArcs):
            return handle_get_arcs(self._inventory, message)
        if self.leaving:
            return Rejected(f"{self.me} is leaving the ring")
        if isinstance(message, CompareArc):
            return handle_compare_arc(self._inventory, message)
        reply = handle_which_missing(self._inventory, self.deletions, self._surplus, message)
        if reply.missing and message.is_offer:
            # The peer is about to send the missing blocks, which might then need more copies.
            self._schedule.schedule_soon(self._now_s())
        return reply

    def find_rejection_reason(self, ref: BlockRef) -> Rejected | None:
        """Return the reason why this member must reject a block, or None if it can be stored."""
        refusal = self.deletions.refusal(ref, self._inventory.named(ref.name), self.me)
        if refusal is None and self._has_handed_over:
            return Rejected(f"{self.me} has handed over its blocks and is leaving the ring")
        return refusal

    def ended(self, job: EndedJob, age_s: float = 0.0) -> bool:
        """Record that a job was deleted ``age_s`` seconds ago, and reject its blocks from now on.

        Return whether the deletion was previously unknown.
        """
        return self.deletions.record(job, age_s)

    def step(self) -> BlockProcedure[RepairReport]:
        """Verify some blocks against their digests, and run a repair pass if one is due."""
        replaced, not_replaced = yield from self._check_blocks()
        repair_pass = None
        position = self._get_position()
        if self._schedule.claim_due_pass(position, self._now_s()):
            repair_pass = yield from self._run_pass(*position)
            failed = bool(repair_pass.problems)
            self._schedule.ended(busy=repair_pass.busy, failed=failed, now_s=self._now_s())
            self.problems = repair_pass.problems
            if not failed:
                self.behind_since_s = None
            elif self.behind_since_s is None:
                self.behind_since_s = self._now_s()
        return RepairReport(repair_pass, replaced, not_replaced)

    def _run_pass(
        self, predecessor: Member | None, successors: Sequence[Member]
    ) -> BlockProcedure[RepairPass]:
        """Synchronise this member's arc with its replica group, and hand over misplaced blocks."""
        if predecessor is None or not successors:
            return RepairPass(
                busy=False, problems=("this node's place in the ring is not known yet",)
            )
        plan = yield from self._plan_arc(predecessor, successors)
        fetched_refs = {transfer.ref for transfer in plan.fetches}
        sent_refs = {transfer.ref for transfer in plan.sends}
        self.short = len(fetched_refs | sent_refs)
        problems = [*plan.problems]
        for peer, job in plan.tell:
            notice = request(Ask(peer, EndJob(job.job_id, job.blocks)), Done)
            yield from _run_and_collect_error(problems, notice)
        for peer, refs in plan.inquiries:
            yield from _run_and_collect_error(problems, self._sync_deletions_from_peer(peer, refs))
        silent: set[Member] = set()
        for ref, sources in plan.fetches:
            fetching = fetch(ref, sources, silent, piece_bytes=self._chunk_bytes)
            yield from _run_and_collect_error(problems, fetching)
        problems += yield from self._send(plan.sends)
        try:
            strays = yield from self._plan_misplaced_blocks()
            for ref in strays.discards:
                yield DiscardBlock(ref)
        finally:
            self._surplus.clear()
        problems += strays.problems
        for job in strays.ended:
            yield from self._end(job)
        problems += yield from self._send(strays.sends)
        busy = plan.tell or plan.fetches or plan.sends or strays.ended or strays.sends
        return RepairPass(bool(busy), tuple(problems))

    def _plan_arc(
        self, predecessor: Member, successors: Sequence[Member]
    ) -> BlockProcedure[ArcPlan]:
        return plan_arc(
            self.me,
            predecessor,
            successors,
            self._inventory,
            self.deletions,
            replicas=self._replicas,
        )

    def _plan_misplaced_blocks(self) -> BlockProcedure[HandoffPlan]:
        return plan_misplaced_blocks(
            self.me, self._inventory, self.deletions, self._surplus, replicas=self._replicas
        )

    def _sync_deletions_from_peer(
        self, peer: Member, refs: Sequence[BlockRef]
    ) -> BlockProcedure[None]:
        for job in (yield from query_missing(peer, refs, is_offer=False)).ended:
            yield from self._end(job)
            # Run another pass soon, to notify the other members that hold the job's blocks.
            self._schedule.schedule_soon(self._now_s())

    def _end(self, job: EndedJob) -> BlockProcedure[None]:
        self.ended(job)
        yield DeleteJobBlocks(job)

    def _send(self, sends: Sequence[PlannedSend]) -> BlockProcedure[list[str]]:
        """Offer blocks to peers roughly in order, send those they want, and return any errors."""
        problems: list[str] = []
        silent: set[Member] = set()
        for offered in _batches(sends, OFFERED_MAX):
            by_peer = sorted(offered, key=lambda send: send.peer)
            for peer, group in groupby(by_peer, key=lambda send: send.peer):
                if peer in silent:
                    continue
                try:
                    yield from self._send_to(peer, [send.ref for send in group])
                except ClusterError as error:
                    silent.add(peer)
                    problems.append(str(error))
        others = [
            PlannedSend(ref, substitutes[0], substitutes[1:])
            for ref, peer, substitutes in sends
            if substitutes and peer in silent
        ]
        if others:
            problems += yield from self._send(others)
        return problems

    def _send_to(self, peer: Member, refs: Sequence[BlockRef]) -> BlockProcedure[None]:
        missing = yield from query_missing(peer, refs)
        for job in missing.ended:
            yield from self._end(job)
        for ref in refs:
            if ref not in missing.refs or self._inventory.named(ref.name) != ref:
                continue
            try:
                yield from send(ref, peer, piece_bytes=self._chunk_bytes)
            except BlockMissingError:
                self._checks.suspect(ref.name)
            except Refused:
                # The peer might have rejected the block because our copy is corrupt.
                self._checks.suspect(ref.name)
                raise

    def _check_blocks(self) -> BlockProcedure[tuple[tuple[str, ...], tuple[str, ...]]]:
        until_s = self._now_s() + SCRUB_S
        replaced: list[str] = []
        not_replaced: list[str] = []
        while (name := self._checks.next(self._names, self._now_s())) is not None:
            ref = self._inventory.named(name)
            try:
                yield Throttle(0 if ref is None else ref.size_bytes)
            except ClusterError:
                # The throttle allows no further reads, for example because the node is stopping.
                break
            damaged: BlockRef | None = yield VerifyBlock(name)
            if damaged is not None:
                problem = yield from self._replace(damaged)
                text = f"the damaged block {name}"
                if problem is None:
                    replaced.append(f"{text} was replaced with a copy from another node")
                else:
                    not_replaced.append(f"{text} could not be replaced: {problem}")
                    self._schedule.schedule_soon(self._now_s())
            if self._now_s() >= until_s:
                break
        return tuple(replaced), tuple(not_replaced)

    def _names(self) -> list[str]:
        whole_ring = Arc(self.me.identifier, self.me.identifier)
        return [ref.name for ref in self._inventory.refs(whole_ring)]

    def _replace(self, ref: BlockRef) -> BlockProcedure[str | None]:
        """Fetch an intact copy of a corrupt block. Return an error message, or None on success."""
        try:
            route = yield from lookup(identifier_of(ref.name), [self.me])
            others = [member for member in route if member != self.me]
            yield from fetch(ref, others, set(), piece_bytes=self._chunk_bytes)
        except ClusterError as error:
            return str(error)
        return None

    def hand_over(self, seconds_max: float) -> BlockProcedure[tuple[str, ...]]:
        """Hand over this member's blocks to the next members of their replica groups.

        Return the reasons why any blocks were not handed over. The handover takes at most
        ``seconds_max``, and finishes immediately if all other members are leaving too. During the
        handover, the member does not take part in repair. Afterwards, it rejects all new blocks.
        """
        problems: tuple[str, ...] = ()
        if not self._is_alone():
            self.leaving = True
            end_s = self._now_s() + seconds_max
            reason = f"the time limit was reached: {seconds_max:g} s"
            problems = yield from _with_deadline(
                end_s, self._now_s, reason, self._hand_off_blocks()
            )
        self._has_handed_over = True
        return problems

    def _is_alone(self) -> bool:
        return self._get_position()[1] in ((), (self.me,))

    def _hand_off_blocks(self) -> BlockProcedure[tuple[str, ...]]:
        problems: list[str] = []
        whole_ring = Arc(self.me.identifier, self.me.identifier)
        # Repeat the handover, because new blocks can be received and the ring can still be
        # changing.
        for _ in range(HANDOVERS_MAX):
            digest_before = self._inventory.digest(whole_ring)
            plan = yield from plan_leave(self.me, self._inventory, replicas=self._replicas)
            for job in plan.ended:
                yield from self._end(job)
            problems = [*plan.problems, *(yield from self._send(plan.sends))]
            unchanged = digest_before == self._inventory.digest(whole_ring)
            if not plan.should_retry or (unchanged and not (plan.sends or problems)):
                break
            if problems:
                try:
                    yield Sleep(self._settle_s / 2)
                except ClusterError:
                    # The time limit has been reached.
                    break
                if self._is_alone():
                    break
        return tuple(problems)


def _run_and_collect_error(
    problems: list[str], procedure: BlockProcedure[object]
) -> BlockProcedure[None]:
    """Run a procedure, and append its error message to ``problems`` if it fails."""
    try:
        yield from procedure
    except ClusterError as error:
        problems.append(str(error))


def _with_deadline(
    end_s: float, now_s: Callable[[], float], reason: str, procedure: BlockProcedure[T]
) -> BlockProcedure[T]:
    """Run a procedure with a deadline. After ``end_s``, its requests, sleeps and transfers fail."""

    def translate(effect: TransferEffect) -> BlockProcedure[object]:
        if now_s() >= end_s and isinstance(effect, Ask | Throttle | Sleep):
            raise Unreachable(reason)
        return (yield effect)

    return translate_effects(procedure, translate)


def _batches(sends: Sequence[PlannedSend], count: int) -> Iterator[list[PlannedSend]]:
    waiting = iter(sends)
    while batch := [*islice(waiting, count)]:
        yield batch
