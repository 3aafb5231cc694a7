"""Decide when one member checks, moves and deletes blocks.

    handlers ──▶ handle, admit, ended        answered at once
    step         check some blocks; if it is time, look:
                     the first rule (transfer.py) report ended jobs, fetch, send
                     the second (plan_strays)     end jobs, discard, send
    hand_over    the third rule, when the member leaves

The caller holds one lock around each step and each answer, and releases it while an effect is
carried out. Only one step or hand-over runs at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import NamedTuple

from map_reduce.blocks.anti_entropy import ArcPlan, Send, answer_comparison, plan_arc
from map_reduce.blocks.deletions import JOBS_MAX, Deletions
from map_reduce.blocks.effects import Allow, BlockProcedure, Discard, End, TransferEffect, Verify
from map_reduce.blocks.handoff import MovePlan, answer_missing, missing_at, plan_leave, plan_strays
from map_reduce.blocks.health import answer_summaries
from map_reduce.blocks.inventory import Arc, Inventory
from map_reduce.blocks.repair_schedule import LookTimes, RingPlace
from map_reduce.blocks.scrubbing import ROUND_S, Checks
from map_reduce.blocks.transfer import T, fetch, request, send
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
from map_reduce.ring.lookup import lookup
from map_reduce.transport import Ask, translated
from map_reduce.transport.effects import Sleep

CHECK_S = 0.5
"""How long one step checks blocks before it does other work."""

OFFERED_MAX = 64
"""Blocks offered in one request."""

HANDOVERS_MAX = 6
"""How often a leaving member looks for blocks that it still has to hand over."""


class Looked(NamedTuple):
    """The outcome of a look: whether it found work, and why work is left."""

    busy: bool
    problems: tuple[str, ...]


class KeeperReport(NamedTuple):
    """The outcome of a step: the look, if there was one, and the damaged blocks that were replaced
    by another copy, or not."""

    looked: Looked | None
    mended: tuple[str, ...]
    unmended: tuple[str, ...]


class BlockKeeper:
    """One member's part in keeping blocks where they belong.

    Args:
        place: returns the member's current place in the ring.
        inventory: the blocks that the member holds; the caller updates it before each step.
        unchecked: names of blocks that were found at the start and must be checked.
        settle_s, interval_s: see :class:`LookTimes`.
        round_s: see :class:`Checks`.
    """

    def __init__(
        self,
        me: Member,
        place: Callable[[], RingPlace],
        inventory: Inventory,
        *,
        now_s: Callable[[], float],
        replicas: int,
        settle_s: float,
        interval_s: float,
        unchecked: Iterable[str] = (),
        round_s: float = ROUND_S,
        piece_bytes: int = PIECE_BYTES,
        deleted_jobs_max: int = JOBS_MAX,
    ) -> None:
        self.me = me
        self._place = place
        self._inventory = inventory
        self._now_s = now_s
        self._replicas = replicas
        self._settle_s = settle_s
        self._piece_bytes = piece_bytes
        self._times = LookTimes(settle_s, interval_s, place(), now_s())
        self._checks = Checks(unchecked, now_s(), round_s)
        self.deletions = Deletions(now_s, deleted_jobs_max)
        self._surplus: set[str] = set()
        self.leaving = False
        self._gone = False
        self.behind_since_s: float | None = None
        """When the first look ended in the current series of looks that left work undone."""
        self.problems: tuple[str, ...] = ()
        """Why the last look left work undone."""
        self.short = 0
        """Blocks in this member's arc for which the last look found a copy missing."""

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
        if reply.missing:
            self._times.soon(self._now_s())  # the peer is about to send them
        return reply

    def admit(self, ref: BlockRef) -> No | None:
        """The reason why a block must not be stored here, or None."""
        refusal = self.deletions.refusal(ref, self._inventory.named(ref.name), self.me)
        if refusal is None and self._gone:
            return No(f"{self.me} has handed over its blocks and is leaving the ring")
        return refusal

    def ended(self, job: EndedJob, age_s: float = 0.0) -> bool:
        """Let no block of a job come back that ended ``age_s`` seconds ago; whether that is
        news."""
        return self.deletions.note(job, age_s)

    def step(self) -> BlockProcedure[KeeperReport]:
        """Check some blocks, and look if it is time."""
        mended, unmended = yield from self._check_blocks()
        looked = None
        place = self._place()
        if self._times.due(place, self._now_s()):
            looked = yield from self._look(*place)
            failed = bool(looked.problems)
            self._times.ended(busy=looked.busy, failed=failed, now_s=self._now_s())
            self.problems = looked.problems
            if not failed:
                self.behind_since_s = None
            elif self.behind_since_s is None:
                self.behind_since_s = self._now_s()
        return KeeperReport(looked, mended, unmended)

    def _look(
        self, predecessor: Member | None, successors: Sequence[Member]
    ) -> BlockProcedure[Looked]:
        """Apply the first two rules."""
        if predecessor is None or not successors:
            return Looked(False, ("this node's place in the ring is not known yet",))
        arc = yield from self._plan_arc(predecessor, successors)
        here, there = {one.ref for one in arc.fetches}, {one.ref for one in arc.sends}
        self.short = len(here | there)
        problems = [*arc.problems]
        for peer, job in arc.tell:
            told = request(Ask(peer, EndJob(job.job_id, job.blocks)), Done)
            yield from _noting(problems, told)
        silent: set[Member] = set()
        for ref, sources in arc.fetches:
            fetched = fetch(ref, sources, silent, piece_bytes=self._piece_bytes)
            yield from _noting(problems, fetched)
        problems += yield from self._send(arc.sends)
        try:
            strays = yield from self._plan_strays()
            for ref in strays.discards:
                yield Discard(ref)
        finally:
            self._surplus.clear()
        problems += strays.problems
        for job in strays.ended:
            yield from self._end(job)
        problems += yield from self._send(strays.sends)
        busy = arc.tell or arc.fetches or arc.sends or strays.ended or strays.sends
        return Looked(bool(busy), tuple(problems))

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

    def _plan_strays(self) -> BlockProcedure[MovePlan]:
        return plan_strays(
            self.me, self._inventory, self.deletions, self._surplus, replicas=self._replicas
        )

    def _end(self, job: EndedJob) -> BlockProcedure[None]:
        self.ended(job)
        yield End(job)

    def _send(self, sends: Sequence[Send]) -> BlockProcedure[list[str]]:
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
        return problems

    def _send_to(self, peer: Member, refs: Sequence[BlockRef]) -> BlockProcedure[None]:
        missing = yield from missing_at(peer, refs)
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
        until_s = self._now_s() + CHECK_S
        mended: list[str] = []
        unmended: list[str] = []
        while (name := self._checks.next(self._names, self._now_s())) is not None:
            ref = self._inventory.named(name)
            try:
                yield Allow(0 if ref is None else ref.size_bytes)
            except ClusterError:
                break  # no more bytes may be read
            damaged: BlockRef | None = yield Verify(name)
            if damaged is not None:
                problem = yield from self._replace(damaged)
                text = f"the damaged block {name}"
                if problem is None:
                    mended.append(f"{text} was replaced with a copy from another node")
                else:
                    unmended.append(f"{text} could not be replaced: {problem}")
                    self._times.soon(self._now_s())
            if self._now_s() >= until_s:
                break
        return tuple(mended), tuple(unmended)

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
            why = f"the time limit was reached: {seconds_max:g} s"
            problems = yield from _until(end_s, self._now_s, why, self._hand_over())
        self._gone = True
        return problems

    def _is_alone(self) -> bool:
        return self._place()[1] in ((), (self.me,))

    def _hand_over(self) -> BlockProcedure[tuple[str, ...]]:
        problems: list[str] = []
        everything = Arc(self.me.identifier, self.me.identifier)
        for _ in range(HANDOVERS_MAX):  # repeat for new blocks and for unsettled places
            held = self._inventory.digest(everything)
            plan = yield from plan_leave(self.me, self._inventory, replicas=self._replicas)
            for job in plan.ended:
                yield from self._end(job)
            problems = [*plan.problems, *(yield from self._send(plan.sends))]
            unchanged = held == self._inventory.digest(everything)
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


def _noting(problems: list[str], procedure: BlockProcedure[object]) -> BlockProcedure[None]:
    try:
        yield from procedure
    except ClusterError as error:
        problems.append(str(error))


def _until(
    end_s: float, now_s: Callable[[], float], why: str, procedure: BlockProcedure[T]
) -> BlockProcedure[T]:
    """Run the procedure until ``end_s``; after that, all its requests, waits and moves fail."""

    def grant(effect: TransferEffect) -> BlockProcedure[object]:
        if now_s() >= end_s and isinstance(effect, Ask | Allow | Sleep):
            raise Unreachable(why)
        return (yield effect)

    return translated(procedure, grant)


def _batches(sends: Sequence[Send], count: int) -> Iterator[list[Send]]:
    waiting = iter(sends)
    while batch := [*islice(waiting, count)]:
        yield batch
