"""Plans the handoff of blocks that a member should no longer keep.

A *stray* is a block that a member holds although it is not in the block's replica group. A member
that leaves hands over all its blocks.

For every arc of which it holds blocks, the member asks the arc's owner for its successors,
because the owner knows the group best. Then it asks the members of the group which of the
blocks they lack::

    strays    the owner lacks it           send it there; the owner gives it to its group
              another member lacks it      the owner sends it; keep it until then
              all of a full group have it  delete it

    leaving   the group is the first members that answer, without this one; each is sent the
              blocks that it lacks, those with the fewest other copies first

A group confirms nothing if it is not full, because its owner's list is incomplete, or if one of
its members does not answer.

An intermediate block needs only some members of its group (``copies_wanted``). For it, these
members take the place of the whole group, here and below.

While members disagree about the ring, two members can each rely on the other's copy, and with a
few more of them, no copy would be left. So a member first marks the blocks that it wants to
delete as *surplus*, and only then asks. A member that is asked reports its own marked blocks,
and they count as missing. Of all members that ever deleted a copy of a block, let Z be the one
that marked it last. The group that confirmed the block to Z answered after that, and none of
its members had marked the block; nor did any mark it later, since Z was the last. So Z's whole
group still has it: **no surplus copy is deleted unless as many others remain as a full group
has**, even if members disagree about the ring. (These are Dekker's flags, with members as
processes.)
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Sequence
from typing import NamedTuple

from map_reduce.dht.blocks.anti_entropy import PlannedSend, plan_sends
from map_reduce.dht.blocks.deletions import DeletedJobs
from map_reduce.dht.blocks.inventory import Arc, Inventory
from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.ring.placement import copies_wanted, replica_group
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import ClusterError, ProtocolError, Refused
from map_reduce.messages import (
    BlockRef,
    EndedJob,
    FindSuccessor,
    Message,
    MissingBlocks,
    Route,
    WhichMissing,
    identifier_bytes,
)
from map_reduce.messages.identifiers import Member, in_arc
from map_reduce.util.plurals import format_count

ASKED_MAX = 256
"""Blocks in one request: about 30 kB."""


class MissingReport(NamedTuple):
    """A member's answer to the question which of some blocks it lacks.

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
    def without_valid_copy(self) -> frozenset[BlockRef]:
        """The blocks of which the member has no copy that counts."""
        return self.refs | self.different | self.surplus


class HandoffPlan(NamedTuple):
    """The steps to take with blocks that belong elsewhere, or before leaving.

    Attributes:
        ended: deleted jobs of which blocks are here: delete these blocks, too.
        sends: blocks to offer to others, most urgent first.
        problems: why work remains after this plan; empty means that none does.
        discards: blocks that this member need not keep.
        waiting_helps: before leaving, whether any member reported what it lacks, or none was known
            that could be asked, which passes when the ring has settled.
    """

    ended: tuple[EndedJob, ...] = ()
    sends: tuple[PlannedSend, ...] = ()
    problems: tuple[str, ...] = ()
    discards: tuple[BlockRef, ...] = ()
    waiting_helps: bool = False


class _Holding(NamedTuple):
    """The blocks that this member holds of one arc, and the arc's owner with its successors."""

    refs: tuple[BlockRef, ...]
    line: tuple[Member, ...]


def answer_missing(
    inventory: Inventory, deletions: DeletedJobs, surplus: Collection[str], message: WhichMissing
) -> MissingBlocks:
    """A member's immediate answer to WhichMissing. Deleted blocks do not count as missing.

    Args:
        surplus: names of the blocks that it has marked.
    """
    missing = []
    different = []
    marked = []
    for number, ref in enumerate(message.refs):
        stored = inventory.named(ref.name)
        if stored is not None and stored != ref:
            different.append(number)
        elif stored is None and deletions.of(ref.name) is None:
            missing.append(number)
        elif stored is not None and ref.name in surplus:
            marked.append(number)
    ended = deletions.among(message.refs)
    return MissingBlocks(tuple(missing), tuple(different), tuple(marked), ended)


def query_missing(
    peer: Member, refs: Sequence[BlockRef], *, is_offer: bool = True
) -> Procedure[MissingReport]:
    """Ask the peer which of ``refs`` it lacks.

    Raises:
        ClusterError: the peer does not answer, or refuses.
    """
    missing: set[BlockRef] = set()
    different: set[BlockRef] = set()
    surplus: set[BlockRef] = set()
    ended: dict[EndedJob, None] = {}
    for first in range(0, len(refs), ASKED_MAX):
        batch = refs[first : first + ASKED_MAX]
        reply: Message = yield Ask(peer, WhichMissing(tuple(batch), is_offer))
        if not isinstance(reply, MissingBlocks):
            raise Refused(f"{peer} did not say which blocks it has: {reply}")
        numbers = (*reply.missing, *reply.different, *reply.surplus)
        if any(not 0 <= number < len(batch) for number in numbers):
            raise ProtocolError(f"{peer} answered about blocks that it was not asked for")
        missing.update(batch[number] for number in reply.missing)
        different.update(batch[number] for number in reply.different)
        surplus.update(batch[number] for number in reply.surplus)
        ended.update(dict.fromkeys(reply.ended))
    return MissingReport(frozenset(missing), frozenset(different), frozenset(surplus), tuple(ended))


def plan_strays(
    me: Member,
    inventory: Inventory,
    deletions: DeletedJobs,
    surplus: set[str],
    *,
    replicas: int,
) -> Procedure[HandoffPlan]:
    """The plan for blocks that are here but belong elsewhere, or nowhere.

    Args:
        surplus: names of the blocks that this member has marked, as it reports them to others. At
            the end, it contains the plan's discards, and must do so until they are deleted.
    """
    all_refs = inventory.refs(Arc(me.identifier, me.identifier))
    ended = dict.fromkeys(deletions.among(all_refs))  # blocks that arrived after their job's end
    discards: list[BlockRef] = []
    sends: list[PlannedSend] = []
    problems: list[str] = []
    for refs, line in (yield from _holdings(me, inventory, problems)):
        group = replica_group(line, replicas)
        if me in group:
            continue
        marked = refs if len(group) == replicas else ()
        surplus.update(ref.name for ref in marked)
        copies: Counter[BlockRef] = Counter()
        owner_lacks: frozenset[BlockRef] = frozenset()
        for peer in group:
            try:
                missing = yield from query_missing(peer, refs)
            except ClusterError as error:
                problems.append(str(error))
                continue
            ended.update(dict.fromkeys(missing.ended))
            copies.update(set(refs) - missing.without_valid_copy)
            if peer == group[0]:
                owner_lacks = missing.refs
        confirmed = {ref for ref in marked if copies[ref] >= copies_wanted(ref.name, replicas)}
        offered = owner_lacks - confirmed
        sends += [PlannedSend(ref, group[0]) for ref in refs if ref in offered]
        discards += [ref for ref in refs if ref in confirmed]
        surplus.difference_update(ref.name for ref in refs if ref not in confirmed)
        if len(confirmed) < len(refs):
            kept = format_count(len(refs) - len(confirmed), "block")
            problems.append(f"this node keeps {kept} until all nodes of the group have a copy")
    return HandoffPlan(tuple(ended), tuple(sends), tuple(problems), tuple(discards))


def plan_leave(me: Member, inventory: Inventory, *, replicas: int) -> Procedure[HandoffPlan]:
    """The blocks to send before leaving, so that no copy will be missing."""
    ended: dict[EndedJob, None] = {}
    waiting_helps = False
    ranked: list[tuple[int, PlannedSend]] = []
    problems: list[str] = []
    for refs, line in (yield from _holdings(me, inventory, problems)):
        holders = dict.fromkeys(refs, 0)
        lacking: dict[BlockRef, list[Member]] = {ref: [] for ref in refs}
        answered = 0
        others = [member for member in line if member != me]
        if not others:
            waiting_helps = True
            problems.append(f"no other node is known that could store {len(refs)} blocks")
        for peer in replica_group(others, len(line)):
            if answered == replicas:
                break
            try:
                missing = yield from query_missing(peer, refs)
            except ClusterError as error:
                problems.append(str(error))
                continue
            answered += 1
            waiting_helps = True
            ended.update(dict.fromkeys(missing.ended))
            for ref in missing.refs:
                lacking[ref].append(peer)
            invalid = missing.without_valid_copy
            for ref in refs:
                holders[ref] += ref not in invalid
        for ref, held in holders.items():
            planned = plan_sends(ref, lacking[ref], copies_wanted(ref.name, answered) - held)
            ranked += [(held, send) for send in planned]
    ranked.sort(key=lambda entry: entry[0])
    sends = tuple(send for _, send in ranked)
    return HandoffPlan(tuple(ended), sends, tuple(problems), waiting_helps=waiting_helps)


def _holdings(me: Member, inventory: Inventory, problems: list[str]) -> Procedure[list[_Holding]]:
    """The blocks of ``inventory`` by arc, clockwise; errors are added to ``problems``."""
    holdings = []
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
            holdings.append(_Holding(tuple(refs), line))
    return holdings
