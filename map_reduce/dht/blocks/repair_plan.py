"""Decides what one member does to keep blocks on their replica groups.

A *pass* applies the first two rules of ``dht/blocks/__init__.py`` once. The entry points are::

    handle, admit, ended   answer requests at once
    step                   check some blocks; then, if it is time, run a pass:
                               the first rule (anti_entropy.py)   report ended jobs, fetch, send
                               the second rule (handoff.py)       end jobs, discard, send
    hand_over              the third rule, when the member leaves

The caller holds one lock around each step and each answer, and releases it while an effect is
executed. Only one step or hand-over runs at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import NamedTuple, TypeVar

from map_reduce.dht.blocks.anti_entropy import ArcPlan, PlannedSend, answer_comparison, plan_arc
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
    answer_missing,
    plan_leave,
    plan_strays,
    query_missing,
)
from map_reduce.dht.blocks.health import answer_summaries
from map_reduce.dht.blocks.inventory import Arc, Inventory
from map_reduce.dht.blocks.repair_schedule import RepairSchedule, RingPosition
from map_reduce.dht.blocks.scrubbing import ROUND_S, ScrubQueue
from map_reduce.dht.blocks.transfer import fetch, request, send
from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.transport import Ask, translated
from map_reduce.dht.transport.effects import Sleep
from map_reduce.errors import BlockMissingError, ClusterError, Refused, Unreachable
from map_reduce.messages import (
    BlockRef,
    CompareArc,
    DamagedBlock,
    Done,
    EndedJob,
    EndJob,
    GetArcs,
    Message,
    No,
    WhichMissing,
)
from map_reduce.messages.identifiers import PIECE_BYTES, Member, identifier_of

T = TypeVar("T")

SCRUB_S = 0.5
"""How long one step checks blocks before it does other work."""

OFFERED_MAX = 64
"""Blocks offered in one request."""

HANDOVERS_MAX = 6
"""How often a leaving member looks for blocks that it still has to hand over."""


class RepairPass(NamedTuple):
    """The outcome of a pass: whether it found work, and why work is left."""

    busy: bool
    problems: tuple[str, ...]


class RepairReport(NamedTuple):
    """The outcome of a step: its pass, if there was one, and messages about damaged blocks that
    were or were not replaced by another copy."""

    repair_pass: RepairPass | None
    replaced: tuple[str, ...]
    not_replaced: tuple[str, ...]


class RepairPlanner:
    """One member's part in keeping blocks where they belong.

    Args:
        place: returns the member's current place in the ring.
        inventory: the blocks that the member holds; the caller updates it before each step.
        unchecked: names of blocks that were found at the start and must be checked.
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
        piece_bytes: int = PIECE_BYTES,
        deleted_jobs_max: int = DELETED_JOBS_MAX,
    ) -> None:
        self.me = me
        self._place = place
        self._inventory = inventory
        self._now_s = now_s
        self._replicas = replicas
        self._settle_s = settle_s
        self._piece_bytes = piece_bytes
        self._schedule = RepairSchedule(settle_s, interval_s, place(), now_s())
        self._checks = ScrubQueue(unchecked, now_s(), round_s)
        self.deletions = DeletedJobs(now_s, deleted_jobs_max)
        self._surplus: set[str] = set()
        self.leaving = False
        self._has_handed_over = False
        self.behind_since_s: float | None = None
        """When the first pass ended in the current series of passes that left work undone."""
        self.problems: tuple[str, ...] = ()
        """Why the last pass left work undone."""
        self.short = 0
        """Blocks in this member's arc for which the last pass found a copy missing."""

    def handle(self, message: CompareArc | GetArcs | WhichMissing | DamagedBlock) -> Message:
        if isinstance(message, DamagedBlock):
            self._checks.suspect(message.ref.name)
            return Done()
        if isinstance(message, GetArcs):
            return answer_summaries(self._inventory, message)
        if self.leaving:
            return No(f"{self.me} is leaving the ring")
        if isinstance(message, CompareArc):
            return answer_comparison(self._inventory, message)
        reply = answer_missing(self._inventory, self.deletions, self._surplus, message)
        if reply.missing and message.is_offer:
            self._schedule.soon(self._now_s())  # the peer is about to send them
        return reply

    def admit(self, ref: BlockRef) -> No | None:
        """The reason why a block must not be stored here, or None."""
        refusal = self.deletions.refusal(ref, self._inventory.named(ref.name), self.me)
        if refusal is None and self._has_handed_over:
            return No(f"{self.me} has handed over its blocks and is leaving the ring")
        return refusal

    def ended(self, job: EndedJob, age_s: float = 0.0) -> bool:
        """Refuse from now on the blocks of a job that ended ``age_s`` seconds ago. Returns whether
        its end was unknown here."""
        return self.deletions.note(job, age_s)

    def step(self) -> BlockProcedure[RepairReport]:
        """Check some blocks, and run a pass if it is time."""
        replaced, not_replaced = yield from self._check_blocks()
        repair_pass = None
        place = self._place()
        if self._schedule.due(place, self._now_s()):
            repair_pass = yield from self._run_pass(*place)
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
        """Apply the first two rules."""
        if predecessor is None or not successors:
            return RepairPass(False, ("this node's place in the ring is not known yet",))
        plan = yield from self._plan_arc(predecessor, successors)
        fetched_refs = {transfer.ref for transfer in plan.fetches}
        sent_refs = {transfer.ref for transfer in plan.sends}
        self.short = len(fetched_refs | sent_refs)
        problems = [*plan.problems]
        for peer, job in plan.tell:
            notice = request(Ask(peer, EndJob(job.job_id, job.blocks)), Done)
            yield from _collect_problem(problems, notice)
        for peer, refs in plan.inquiries:
            yield from _collect_problem(problems, self._learn_deletions(peer, refs))
        silent: set[Member] = set()
        for ref, sources in plan.fetches:
            fetching = fetch(ref, sources, silent, piece_bytes=self._piece_bytes)
            yield from _collect_problem(problems, fetching)
        problems += yield from self._send(plan.sends)
        try:
            strays = yield from self._plan_strays()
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

    def _plan_strays(self) -> BlockProcedure[HandoffPlan]:
        return plan_strays(
            self.me, self._inventory, self.deletions, self._surplus, replicas=self._replicas
        )

    def _learn_deletions(self, peer: Member, refs: Sequence[BlockRef]) -> BlockProcedure[None]:
        for job in (yield from query_missing(peer, refs, is_offer=False)).ended:
            yield from self._end(job)
            self._schedule.soon(self._now_s())  # to tell the holders

    def _end(self, job: EndedJob) -> BlockProcedure[None]:
        self.ended(job)
        yield DeleteJobBlocks(job)

    def _send(self, sends: Sequence[PlannedSend]) -> BlockProcedure[list[str]]:
        """Offer blocks, and send the wanted ones, roughly in order; return problems."""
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
                yield from send(ref, peer, piece_bytes=self._piece_bytes)
            except BlockMissingError:
                self._checks.suspect(ref.name)
            except Refused:
                self._checks.suspect(ref.name)  # perhaps this node's copy is damaged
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
                break  # no more bytes may be read
            damaged: BlockRef | None = yield VerifyBlock(name)
            if damaged is not None:
                problem = yield from self._replace(damaged)
                text = f"the damaged block {name}"
                if problem is None:
                    replaced.append(f"{text} was replaced with a copy from another node")
                else:
                    not_replaced.append(f"{text} could not be replaced: {problem}")
                    self._schedule.soon(self._now_s())
            if self._now_s() >= until_s:
                break
        return tuple(replaced), tuple(not_replaced)

    def _names(self) -> list[str]:
        whole_ring = Arc(self.me.identifier, self.me.identifier)
        return [ref.name for ref in self._inventory.refs(whole_ring)]

    def _replace(self, ref: BlockRef) -> BlockProcedure[str | None]:
        """Fetch another copy of a damaged block; return why that failed, or None."""
        try:
            line = yield from lookup(identifier_of(ref.name), [self.me])
            others = [member for member in line if member != self.me]
            yield from fetch(ref, others, set(), piece_bytes=self._piece_bytes)
        except ClusterError as error:
            return str(error)
        return None

    def hand_over(self, seconds_max: float) -> BlockProcedure[tuple[str, ...]]:
        """Give this member's blocks to the next members of their groups; return why any are left.

        Takes at most ``seconds_max``, and no time if all other members are leaving too. During
        this, the member takes no part in repair; after it, the member accepts no more blocks.
        """
        problems: tuple[str, ...] = ()
        if not self._is_alone():
            self.leaving = True
            end_s = self._now_s() + seconds_max
            reason = f"the time limit was reached: {seconds_max:g} s"
            problems = yield from _until(end_s, self._now_s, reason, self._hand_over())
        self._has_handed_over = True
        return problems

    def _is_alone(self) -> bool:
        return self._place()[1] in ((), (self.me,))

    def _hand_over(self) -> BlockProcedure[tuple[str, ...]]:
        problems: list[str] = []
        whole_ring = Arc(self.me.identifier, self.me.identifier)
        for _ in range(HANDOVERS_MAX):  # repeat for new blocks and for unsettled places
            digest_before = self._inventory.digest(whole_ring)
            plan = yield from plan_leave(self.me, self._inventory, replicas=self._replicas)
            for job in plan.ended:
                yield from self._end(job)
            problems = [*plan.problems, *(yield from self._send(plan.sends))]
            unchanged = digest_before == self._inventory.digest(whole_ring)
            if not plan.waiting_helps or (unchanged and not (plan.sends or problems)):
                break
            if problems:
                try:
                    yield Sleep(self._settle_s / 2)
                except ClusterError:
                    break  # out of time
                if self._is_alone():
                    break
        return tuple(problems)


def _collect_problem(
    problems: list[str], procedure: BlockProcedure[object]
) -> BlockProcedure[None]:
    """Run the procedure; if it fails, add its error to ``problems``."""
    try:
        yield from procedure
    except ClusterError as error:
        problems.append(str(error))


def _until(
    end_s: float, now_s: Callable[[], float], reason: str, procedure: BlockProcedure[T]
) -> BlockProcedure[T]:
    """Run the procedure until ``end_s``; after that, all its requests, waits and moves fail."""

    def translate(effect: TransferEffect) -> BlockProcedure[object]:
        if now_s() >= end_s and isinstance(effect, Ask | Throttle | Sleep):
            raise Unreachable(reason)
        return (yield effect)

    return translated(procedure, translate)


def _batches(sends: Sequence[PlannedSend], count: int) -> Iterator[list[PlannedSend]]:
    waiting = iter(sends)
    while batch := [*islice(waiting, count)]:
        yield batch
