"""Plans the handoff of blocks that a member should no longer keep.

A *stray* is a block that a member holds even though the member is not in the block's replica group.
A departing member hands over all its blocks.

For every arc in which it holds blocks, the member asks the arc's owner for its successors, because
the owner knows the group best. It then asks the group's members which blocks they are missing::

    strays    the owner is missing it       send it to the owner, which distributes it
              another member is missing it  keep it until the owner has sent it there
              a full group has it           delete it

    leaving   The group consists of the first other members that respond. Each is sent the blocks
              that it is missing, starting with those that have the fewest other copies.

A group cannot confirm a block if it is not full, because its owner's list is incomplete, or if one
of its members does not respond.

An intermediate block needs copies on only some members of its group (``target_copy_count``). For
such a block, these members stand in for the whole group, both above and below.

While members disagree about the ring, two members could each rely on the other's copy, and with a
few more such members, every copy could be deleted. A member therefore marks the blocks that it
wants to delete as *surplus* before it queries the group. Queried members report their own marked
blocks, which count as missing. Among all members that ever deleted a copy of a block, let Z be the
one that marked it last. The group that confirmed the block to Z responded after Z had marked it.
None of the group's members had marked the block by then, and none marked it later, since Z was the
last. Z's whole group therefore still has the block: **a surplus copy is deleted only if a full
group's worth of other copies remains**, even if members disagree about the ring. (The marks are the
flags of Dekker's algorithm, with members as the processes.)
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Sequence
from typing import NamedTuple

from map_reduce.dht.blocks.anti_entropy import PlannedSend, plan_sends
from map_reduce.dht.blocks.deletions import DeletedJobs
from map_reduce.dht.blocks.inventory import Arc, Inventory
from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.ring.placement import replica_group, target_copy_count
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import ClusterError, ProtocolError, Refused
from map_reduce.messages import (
    BlockRef,
    EndedJob,
    FindMissingBlocks,
    FindSuccessor,
    Message,
    MissingBlocks,
    Route,
    identifier_bytes,
)
from map_reduce.messages.identifiers import Member, in_arc
from map_reduce.util.plurals import format_count

ASKED_MAX = 256
"""Maximum number of blocks per FindMissingBlocks request, which then has about 30 kB."""


class MissingReport(NamedTuple):
    """A member's report on which of the queried blocks it is missing.

    Attributes:
        refs: the blocks that the member is missing and would accept.
        different: the blocks that it cannot accept, because it has other data under their names.
        surplus: the blocks that it has, but might delete.
        ended: the jobs of these blocks that it knows to be deleted.
    """

    refs: frozenset[BlockRef]
    different: frozenset[BlockRef]
    surplus: frozenset[BlockRef]
    ended: tuple[EndedJob, ...]

    @property
    def without_valid_copy(self) -> frozenset[BlockRef]:
        """The blocks for which the member has no copy that counts towards replication."""
        return self.refs | self.different | self.surplus


class HandoffPlan(NamedTuple):
    """A plan for transferring this member's blocks to other members.

    It covers the misplaced blocks, or all blocks if this member is leaving the ring.

    Attributes:
        ended: deleted jobs that still have blocks on this member. These blocks must be deleted too.
        sends: the blocks to offer to other members, most urgent first.
        problems: the reasons why work will remain after this plan, if any.
        discards: the blocks that this member no longer needs to keep.
        should_retry: whether a departing member should retry. This is true if any member reported
            its missing blocks, or if no other member was known, which changes as the ring settles.
    """

    ended: tuple[EndedJob, ...] = ()
    sends: tuple[PlannedSend, ...] = ()
    problems: tuple[str, ...] = ()
    discards: tuple[BlockRef, ...] = ()
    should_retry: bool = False


class _ArcBlocks(NamedTuple):
    """The local blocks that belong to one arc of the ring.

    Attributes:
        refs: the blocks.
        line: the arc's owner, followed by the owner's successors.
    """

    refs: tuple[BlockRef, ...]
    line: tuple[Member, ...]


def handle_which_missing(
    inventory: Inventory,
    deletions: DeletedJobs,
    surplus: Collection[str],
    message: FindMissingBlocks,
) -> MissingBlocks:
    """Respond to FindMissingBlocks. Blocks of deleted jobs are not reported as missing.

    Args:
        surplus: the names of the blocks that this member has marked for deletion.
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
    ended = deletions.find_deletions(message.refs)
    return MissingBlocks(tuple(missing), tuple(different), tuple(marked), ended)


def query_missing(
    peer: Member, refs: Sequence[BlockRef], *, is_offer: bool = True
) -> Procedure[MissingReport]:
    """Ask a peer which of the given blocks it is missing.

    Raises:
        ClusterError: the peer does not respond, or rejects the request.
    """
    missing: set[BlockRef] = set()
    different: set[BlockRef] = set()
    surplus: set[BlockRef] = set()
    ended: dict[EndedJob, None] = {}
    for first in range(0, len(refs), ASKED_MAX):
        batch = refs[first : first + ASKED_MAX]
        reply: Message = yield Ask(peer, FindMissingBlocks(tuple(batch), is_offer))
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


def plan_misplaced_blocks(
    me: Member,
    inventory: Inventory,
    deletions: DeletedJobs,
    surplus: set[str],
    *,
    replicas: int,
) -> Procedure[HandoffPlan]:
    """Plan the handoff or deletion of local blocks that belong elsewhere, or to deleted jobs.

    Args:
        surplus: the names of the blocks that this member has marked for deletion, and reports as
            such to others. On return, the set contains the plan's discards, which must stay in it
            until they are deleted.
    """
    all_refs = inventory.refs(Arc(me.identifier, me.identifier))
    # Find blocks that were received after their job had been deleted.
    ended = dict.fromkeys(deletions.find_deletions(all_refs))
    discards: list[BlockRef] = []
    sends: list[PlannedSend] = []
    problems: list[str] = []
    for refs, route in (yield from _group_blocks_by_arc(me, inventory, problems)):
        group = replica_group(route, replicas)
        if me in group:
            continue
        marked = refs if len(group) == replicas else ()
        surplus.update(ref.name for ref in marked)
        copies: Counter[BlockRef] = Counter()
        missing_on_owner: frozenset[BlockRef] = frozenset()
        for peer in group:
            try:
                missing = yield from query_missing(peer, refs)
            except ClusterError as error:
                problems.append(str(error))
                continue
            ended.update(dict.fromkeys(missing.ended))
            copies.update(set(refs) - missing.without_valid_copy)
            if peer == group[0]:
                missing_on_owner = missing.refs
        confirmed = {ref for ref in marked if copies[ref] >= target_copy_count(ref.name, replicas)}
        offered = missing_on_owner - confirmed
        sends += [PlannedSend(ref, group[0]) for ref in refs if ref in offered]
        discards += [ref for ref in refs if ref in confirmed]
        surplus.difference_update(ref.name for ref in refs if ref not in confirmed)
        if len(confirmed) < len(refs):
            kept = format_count(len(refs) - len(confirmed), "block")
            problems.append(f"this node keeps {kept} until all nodes of the group have a copy")
    return HandoffPlan(tuple(ended), tuple(sends), tuple(problems), tuple(discards))


def plan_leave(me: Member, inventory: Inventory, *, replicas: int) -> Procedure[HandoffPlan]:
    """Plan the transfers that keep this member's blocks fully replicated after it leaves."""
    ended: dict[EndedJob, None] = {}
    should_retry = False
    ranked: list[tuple[int, PlannedSend]] = []
    problems: list[str] = []
    for refs, route in (yield from _group_blocks_by_arc(me, inventory, problems)):
        holders = dict.fromkeys(refs, 0)
        lacking: dict[BlockRef, list[Member]] = {ref: [] for ref in refs}
        answered = 0
        others = [member for member in route if member != me]
        if not others:
            should_retry = True
            problems.append(f"no other node is known that could store {len(refs)} blocks")
        for peer in replica_group(others, len(route)):
            if answered == replicas:
                break
            try:
                missing = yield from query_missing(peer, refs)
            except ClusterError as error:
                problems.append(str(error))
                continue
            answered += 1
            should_retry = True
            ended.update(dict.fromkeys(missing.ended))
            for ref in missing.refs:
                lacking[ref].append(peer)
            invalid = missing.without_valid_copy
            for ref in refs:
                holders[ref] += ref not in invalid
        for ref, held in holders.items():
            planned = plan_sends(ref, lacking[ref], target_copy_count(ref.name, answered) - held)
            ranked += [(held, send) for send in planned]
    ranked.sort(key=lambda entry: entry[0])
    sends = tuple(send for _, send in ranked)
    return HandoffPlan(tuple(ended), sends, tuple(problems), should_retry=should_retry)


def _group_blocks_by_arc(
    me: Member, inventory: Inventory, problems: list[str]
) -> Procedure[list[_ArcBlocks]]:
    """Group the local blocks by arc, in clockwise order. Errors are appended to ``problems``."""
    holdings = []
    waiting = deque(inventory.list_clockwise(me.identifier))
    while waiting:
        position = waiting[0][0]
        try:
            owner = (yield from lookup(position, [me]))[0]
        except ClusterError as error:
            problems.append(str(error))
            # If this lookup failed, the lookups for the remaining arcs would fail too.
            break
        line: tuple[Member, ...] = ()
        try:
            route = yield Ask(owner, FindSuccessor(identifier_bytes(position)))
        except ClusterError as error:
            problems.append(str(error))
        else:
            if isinstance(route, Route) and route.owns and route.members[:1] == (owner,):
                line = route.members
            else:
                problems.append(f"{owner} has not finished joining the ring")
        refs = [waiting.popleft()[1]]
        while waiting and in_arc(position, waiting[0][0], owner.identifier):
            refs.append(waiting.popleft()[1])
        if line:
            holdings.append(_ArcBlocks(tuple(refs), line))
    return holdings
