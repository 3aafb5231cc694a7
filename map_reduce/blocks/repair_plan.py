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

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import NamedTuple

from map_reduce.blocks.anti_entropy import (
    JOBS_MAX,
    Arc,
    ArcPlan,
    Deletions,
    Inventory,
    Send,
    answer_comparison,
    plan_arc,
)
from map_reduce.blocks.health import answer_summaries
from map_reduce.blocks.transfer import (
    Allow,
    BlockProcedure,
    Discard,
    End,
    T,
    TransferEffect,
    Verify,
    Wait,
    fetch,
    request,
    send,
)
from map_reduce.errors import BlockMissingError, ClusterError, ProtocolError, Refused, Unreachable
from map_reduce.messages import (
    BlockRef,
    CompareArc,
    DamagedBlock,
    Done,
    EndedJob,
    EndJob,
    FindSuccessor,
    GetArcs,
    Message,
    MissingBlocks,
    No,
    Route,
    WhichMissing,
    identifier_bytes,
)
from map_reduce.messages.identifiers import PIECE_BYTES, Member, identifier_of, in_arc
from map_reduce.ring.lookup import lookup
from map_reduce.ring.placement import replica_group
from map_reduce.transport import Ask, Procedure, translated

# ----------------------------------------------------------------------
# Find blocks that a member holds outside their replica group, and hand over blocks on leaving.
#
# For every arc of which it holds blocks, the member asks the arc's owner for its successors,
# because the owner knows the group best. Then it asks the members of the group which of the
# blocks they lack::
#
#     strays    the owner lacks it           send it there; the owner gives it to its group
#               another member lacks it      the owner sends it; keep it until then
#               all of a full group have it  delete it
#
#     leaving   the group is the first members that answer, without this one; each is sent the
#               blocks that it lacks, those with the fewest other copies first
#
# A group confirms nothing if it is not full, because its owner's list is incomplete, or if one of
# its members does not answer.
#
# While members disagree about the ring, two members can each rely on the other's copy, and with a
# few more of them, no copy would be left. So a member first marks the blocks that it wants to
# delete as *surplus*, and only then asks. A member that is asked reports its own marked blocks,
# and they count as missing. Of all members that ever deleted a copy of a block, let Z be the one
# that marked it last. The group that confirmed the block to Z answered after that, and none of
# its members had marked the block; nor did any mark it later, since Z was the last. So Z's whole
# group still has it: **no surplus copy is deleted unless as many others remain as a full group
# has**, even if members disagree about the ring. (These are Dekker's flags, with members as
# processes.)


ASKED_MAX = 256
"""Blocks in one request: about 30 kB."""


class Missing(NamedTuple):
    """A member's answer about some blocks.

    Attributes:
        refs: blocks that it lacks and would take.
        different: blocks that it cannot take, because it has other bytes under their name.
        surplus: blocks that it has, and may delete.
        ended: jobs of these blocks that it knows as deleted.
    """

    refs: frozenset[BlockRef]
    different: frozenset[BlockRef]
    surplus: frozenset[BlockRef]
    ended: tuple[EndedJob, ...]

    @property
    def uncounted(self) -> frozenset[BlockRef]:
        """The blocks of which the member has no lasting copy."""
        return self.refs | self.different | self.surplus


class MovePlan(NamedTuple):
    """The steps to take with blocks that belong elsewhere, or before leaving.

    Attributes:
        ended: deleted jobs of which blocks are here: delete these blocks, too.
        sends: blocks to offer to others, most urgent first.
        problems: why work remains after this plan; empty means that none does.
        discards: blocks that this member need not keep.
        waiting_helps: before leaving, whether any member said what it lacks, or none was known that
            could be asked, which passes when the ring has settled.
    """

    ended: tuple[EndedJob, ...] = ()
    sends: tuple[Send, ...] = ()
    problems: tuple[str, ...] = ()
    discards: tuple[BlockRef, ...] = ()
    waiting_helps: bool = False


class _Holding(NamedTuple):
    """The blocks that this member holds of one arc, and the arc's owner with its successors."""

    refs: tuple[BlockRef, ...]
    line: tuple[Member, ...]


def answer_missing(
    inventory: Inventory, deletions: Deletions, surplus: Collection[str], message: WhichMissing
) -> MissingBlocks:
    """A member's immediate answer to WhichMissing. Deleted blocks do not count as missing.

    Args:
        surplus: names of the blocks that it has marked.
    """
    missing, different, marked = [], [], []
    for number, ref in enumerate(message.refs):
        held = inventory.named(ref.name)
        if held is not None and held != ref:
            different.append(number)
        elif held is None and deletions.of(ref.name) is None:
            missing.append(number)
        elif held is not None and ref.name in surplus:
            marked.append(number)
    ended = deletions.among(message.refs)
    return MissingBlocks(tuple(missing), tuple(different), tuple(marked), ended)


def missing_at(peer: Member, refs: Sequence[BlockRef]) -> Procedure[Missing]:
    """The blocks of ``refs`` that the peer lacks.

    Raises:
        ClusterError: the peer does not answer, or refuses.
    """
    missing: set[BlockRef] = set()
    different: set[BlockRef] = set()
    surplus: set[BlockRef] = set()
    ended: dict[EndedJob, None] = {}
    for first in range(0, len(refs), ASKED_MAX):
        batch = refs[first : first + ASKED_MAX]
        reply: Message = yield Ask(peer, WhichMissing(tuple(batch)))
        if not isinstance(reply, MissingBlocks):
            raise Refused(f"{peer} did not say which blocks it has: {reply}")
        numbers = (*reply.missing, *reply.different, *reply.surplus)
        if any(not 0 <= number < len(batch) for number in numbers):
            raise ProtocolError(f"{peer} answered about blocks that it was not asked for")
        missing.update(batch[number] for number in reply.missing)
        different.update(batch[number] for number in reply.different)
        surplus.update(batch[number] for number in reply.surplus)
        ended.update(dict.fromkeys(reply.ended))
    return Missing(frozenset(missing), frozenset(different), frozenset(surplus), tuple(ended))


def plan_strays(
    me: Member,
    inventory: Inventory,
    deletions: Deletions,
    surplus: set[str],
    *,
    replicas: int,
) -> Procedure[MovePlan]:
    """The plan for blocks that are here but belong elsewhere, or nowhere.

    Args:
        surplus: names of the blocks that this member has marked, as it reports them to others. At
            the end, it contains the plan's discards, and must do so until they are deleted.
    """
    everything = inventory.refs(Arc(me.identifier, me.identifier))
    ended = dict.fromkeys(deletions.among(everything))  # blocks that arrived after their job's end
    discards: list[BlockRef] = []
    sends: list[Send] = []
    problems: list[str] = []
    for refs, line in (yield from _holdings(me, inventory, problems)):
        group = replica_group(line, replicas)
        if me in group:
            continue
        confirmed = set(refs) if len(group) == replicas else set()
        surplus.update(ref.name for ref in confirmed)
        for peer in group:
            try:
                missing = yield from missing_at(peer, refs)
            except ClusterError as error:
                problems.append(str(error))
                confirmed.clear()
                continue
            ended.update(dict.fromkeys(missing.ended))
            confirmed -= missing.uncounted
            if peer == group[0]:
                sends += [Send(ref, peer) for ref in refs if ref in missing.refs]
        discards += [ref for ref in refs if ref in confirmed]
        surplus.difference_update(ref.name for ref in refs if ref not in confirmed)
        if len(confirmed) < len(refs):
            kept = len(refs) - len(confirmed)
            problems.append(
                f"{kept} blocks stay on this node until all nodes of their group have them"
            )
    return MovePlan(tuple(ended), tuple(sends), tuple(problems), tuple(discards))


def plan_leave(me: Member, inventory: Inventory, *, replicas: int) -> Procedure[MovePlan]:
    """The blocks to send before leaving, so that no copy will be missing."""
    ended: dict[EndedJob, None] = {}
    anybody = False
    ranked: list[tuple[int, Send]] = []
    problems: list[str] = []
    for refs, line in (yield from _holdings(me, inventory, problems)):
        holders = dict.fromkeys(refs, 0)
        lacking: list[Send] = []
        answered = 0
        others = [member for member in line if member != me]
        if not others:
            anybody = True
            problems.append(f"no other node is known that could store {len(refs)} blocks")
        for peer in replica_group(others, len(line)):
            if answered == replicas:
                break
            try:
                missing = yield from missing_at(peer, refs)
            except ClusterError as error:
                problems.append(str(error))
                continue
            answered += 1
            anybody = True
            ended.update(dict.fromkeys(missing.ended))
            lacking += [Send(ref, peer) for ref in refs if ref in missing.refs]
            for ref in refs:
                holders[ref] += ref not in missing.uncounted
        ranked += [(holders[send.ref], send) for send in lacking]
    ranked.sort(key=lambda each: each[0])
    sends = tuple(send for _, send in ranked)
    return MovePlan(tuple(ended), sends, tuple(problems), waiting_helps=anybody)


def _holdings(me: Member, inventory: Inventory, problems: list[str]) -> Procedure[list[_Holding]]:
    """The blocks of ``inventory`` by arc, clockwise; errors are added to ``problems``."""
    found = []
    waiting = deque(inventory.clockwise(me.identifier))
    while waiting:
        place = waiting[0][0]
        try:
            owner = (yield from lookup(place, [me]))[0]
        except ClusterError as error:
            problems.append(str(error))
            break  # a member that cannot find one owner will not find the next
        line: tuple[Member, ...] = ()
        try:
            route = yield Ask(owner, FindSuccessor(identifier_bytes(place)))
        except ClusterError as error:
            problems.append(str(error))
        else:
            if isinstance(route, Route) and route.owns and route.members[:1] == (owner,):
                line = route.members
            else:
                problems.append(f"{owner} has not finished joining the ring")
        refs = [waiting.popleft()[1]]
        while waiting and in_arc(place, waiting[0][0], owner.identifier):
            refs.append(waiting.popleft()[1])
        if line:
            found.append(_Holding(tuple(refs), line))
    return found


# ----------------------------------------------------------------------
# The time of a member's next look at its blocks.
#
# neighbours changed   once they have been the same for ``settle_s``
# work was done        after ``settle_s`` again, because there may be more
# a member was silent  after ``settle_s``, twice that, four times …
# nothing              after ``interval_s``, and never later than that


UNSETTLED_MAX = 10
"""After this many times ``settle_s``, a look no longer waits for neighbours to settle."""

RingPlace = tuple[Member | None, tuple[Member, ...]]
"""A member's predecessor and successors."""


class LookTimes:
    """The time of the next look.

    Args:
        settle_s: how long the neighbours must have been the same.
        interval_s: between two looks while nothing happens.
        place: the member's current place in the ring.
    """

    def __init__(self, settle_s: float, interval_s: float, place: RingPlace, now_s: float) -> None:
        self._settle_s = settle_s
        self._interval_s = interval_s
        self._seen = place
        self._changed_s = now_s
        self._restless_since_s = now_s  # the first of a series of changes, or the last look
        self._next_s = now_s + settle_s
        self._failures = 0

    def soon(self, now_s: float) -> None:
        """Look again as soon as the current changes have settled."""
        self._next_s = min(self._next_s, now_s + self._settle_s)

    def due(self, place: RingPlace, now_s: float) -> bool:
        """Whether to look now. The next look is after the interval, unless it is set earlier."""
        if place != self._seen:
            if now_s - self._changed_s > self._settle_s:
                self._restless_since_s = now_s
            self._changed_s = now_s
            self._seen = place
            latest_s = self._restless_since_s + UNSETTLED_MAX * self._settle_s
            self._next_s = min(now_s + self._settle_s, max(now_s, latest_s))
        if now_s < self._next_s:
            return False
        self._next_s = now_s + self._interval_s
        self._restless_since_s = now_s
        return True

    def ended(self, *, busy: bool, failed: bool, now_s: float) -> None:
        """A look has ended: ``busy`` if it found work, ``failed`` if work is left."""
        self._failures = self._failures + 1 if failed else 0
        if failed:
            wait_s = self._settle_s * 2.0 ** min(self._failures, 20)
        else:
            wait_s = self._settle_s if busy else self._interval_s
        self._next_s = min(self._next_s, now_s + min(wait_s, self._interval_s))


# ----------------------------------------------------------------------
# The order in which blocks are checked against their digests.
#
# Damaged blocks that a reader reported or that no member accepts come first. Then come the blocks
# that a lasting folder held when the node started, and then every block once per round: disks lose
# bits silently, and no reader notices the damage of a copy that is never read.


ROUND_S = 7 * 24 * 3600.0
"""From the end of one round over all blocks to the start of the next."""

SUSPECTS_MAX = 10_000
"""Damaged blocks that wait to be checked; readers will report any others again."""


class Checks:
    """The names of the blocks to check.

    Args:
        names: of the blocks that are here at the start.
        now_s: the time.
    """

    def __init__(self, names: Iterable[str], now_s: float, round_s: float = ROUND_S) -> None:
        self._unchecked = deque(names)
        self._suspects: dict[str, None] = {}
        self._round_s = round_s
        self._next_round_s = now_s + round_s

    def suspect(self, name: str) -> None:
        if len(self._suspects) < SUSPECTS_MAX:
            self._suspects[name] = None

    def next(self, everything: Callable[[], Iterable[str]], now_s: float) -> str | None:
        """The next block to check, if any; ``everything`` names the blocks of a new round."""
        if self._suspects:
            name = next(iter(self._suspects))
            del self._suspects[name]
            return name
        if self._unchecked:
            self._next_round_s = now_s + self._round_s
            return self._unchecked.popleft()
        if now_s >= self._next_round_s:
            self._next_round_s = now_s + self._round_s
            self._unchecked.extend(everything())
            return self._unchecked.popleft() if self._unchecked else None
        return None


# ----------------------------------------------------------------------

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

    # -------------------------------------------------------------- answers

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

    # -------------------------------------------------------------- regular work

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

    # -------------------------------------------------------------- damage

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

    # -------------------------------------------------------------- leaving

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
                    yield Wait(self._settle_s / 2)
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
        if now_s() >= end_s and isinstance(effect, Ask | Allow | Wait):
            raise Unreachable(why)
        return (yield effect)

    return translated(procedure, grant)


def _batches(sends: Sequence[Send], count: int) -> Iterator[list[Send]]:
    waiting = iter(sends)
    while batch := [*islice(waiting, count)]:
        yield batch
