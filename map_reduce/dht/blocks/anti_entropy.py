"""Plans the transfers that give all members of a replica group the same blocks in an arc.

The owner of the arc builds the plan::

    predecessor        owner      2nd      3rd          The owner compares the arc with each of
    ────●─────────────────●────────●────────●─────▶     the others, fetches the blocks that it is
         (    its arc     ]                             missing, and sends them theirs.

A block that several members are missing is fetched once and sent once to each, so no data is
transferred needlessly. An intermediate block is copied only until it has enough copies.

**Members compare their blocks by digests.** The requester sends an arc and its digest for that arc.
The peer replies that its own digest is equal, or lists its blocks if there are few. Otherwise the
peer splits the arc and returns a digest for each part, and the requester recurses into the parts
that differ. Finding one differing block among n takes about log(n) / log(256) requests. If one side
is empty, the comparison takes about one request per hundred blocks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from map_reduce.dht.blocks.deletions import DeletedJobs
from map_reduce.dht.blocks.inventory import Arc, Inventory
from map_reduce.dht.ring.placement import intermediate_copies, replica_group
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import (
    ClusterError,
    ProtocolError,
    Refused,
)
from map_reduce.messages import (
    ArcBlocks,
    ArcEqual,
    BlockRef,
    CompareArc,
    EndedJob,
    Message,
    Rejected,
    SubarcDigests,
    identifier_bytes,
    names,
)
from map_reduce.messages.identifiers import (
    DIGEST_BYTES,
    Member,
    identifier_of,
)

LISTED_MAX = 256
"""Maximum number of blocks to list in one response, which then has about 30 kB."""

PARTS_MAX = 256

ASKS_MAX = 100_000
"""Maximum number of requests per arc comparison. This is enough for about 10 million blocks."""


class PlannedFetch(NamedTuple):
    """A block to fetch from the first member of ``sources`` that has it."""

    ref: BlockRef
    sources: tuple[Member, ...]


class PlannedSend(NamedTuple):
    """A planned transfer of a block to ``peer``, with ``substitutes`` as fallback recipients."""

    ref: BlockRef
    peer: Member
    substitutes: tuple[Member, ...] = ()


def plan_sends(ref: BlockRef, lacking: Sequence[Member], count: int) -> list[PlannedSend]:
    """Plan ``count`` more copies of a block.

    The copies go to the first members of ``lacking``, and the other members serve as fallbacks.
    """
    return [PlannedSend(ref, peer, tuple(lacking[count:])) for peer in lacking[: max(0, count)]]


class ArcPlan(NamedTuple):
    """The steps that synchronise the blocks in one arc across its replica group.

    Attributes:
        tell: members to notify, because they hold blocks of jobs that this node has deleted.
        fetches: the blocks that the owner is missing.
        sends: the blocks that other members are missing, and that the owner has or will fetch.
        problems: errors from members that could not be queried. If empty, the plan is complete.
        inquiries: for each member that is not offered some intermediate blocks, one such block per
            job to ask about. That member might be the only one that knows of the job's deletion.
    """

    tell: tuple[tuple[Member, EndedJob], ...]
    fetches: tuple[PlannedFetch, ...]
    sends: tuple[PlannedSend, ...]
    problems: tuple[str, ...]
    inquiries: tuple[tuple[Member, tuple[BlockRef, ...]], ...] = ()


def plan_arc(
    me: Member,
    predecessor: Member,
    successors: Sequence[Member],
    inventory: Inventory,
    deletions: DeletedJobs,
    *,
    replicas: int,
) -> Procedure[ArcPlan]:
    """Plan the repair of the arc (predecessor, me], skipping members that do not respond."""
    arc = Arc(predecessor.identifier, me.identifier)
    differences: dict[Member, ArcDifference] = {}
    problems = []
    group = replica_group((me, *successors), replicas)
    for peer in group:
        if peer == me:
            continue
        try:
            differences[peer] = yield from compare_arc(peer, arc, inventory)
        except ClusterError as error:
            problems.append(str(error))
    plan = _plan(differences, deletions, tuple(problems))
    return _cap_intermediate_copies(plan, len(differences), intermediate_copies(len(group)))


def _plan(
    differences: Mapping[Member, ArcDifference], deletions: DeletedJobs, problems: tuple[str, ...]
) -> ArcPlan:
    wanted: dict[str, BlockRef] = {}
    sources: dict[BlockRef, list[Member]] = {}
    notices: dict[tuple[Member, EndedJob], None] = {}
    for peer, (_, only_there) in differences.items():
        for ref in only_there:
            ended = deletions.of(ref.name)
            if ended is not None:
                notices[peer, ended] = None
            # If peers have different data under the same name, the first version seen wins.
            elif wanted.setdefault(ref.name, ref) == ref:
                sources.setdefault(ref, []).append(peer)
    sends = []
    for peer, (only_here, only_there) in differences.items():
        remote_names = {ref.name for ref in only_there}
        sends += [PlannedSend(ref, peer) for ref in only_here if deletions.of(ref.name) is None]
        sends += [PlannedSend(ref, peer) for ref in sources if ref.name not in remote_names]
    fetches = tuple(PlannedFetch(ref, tuple(peers)) for ref, peers in sources.items())
    return ArcPlan(tuple(notices), fetches, tuple(sends), problems)


def _cap_intermediate_copies(plan: ArcPlan, peers: int, wanted: int) -> ArcPlan:
    """Remove the transfers that would give an intermediate block more than ``wanted`` copies.

    ``peers`` is the number of other members that responded.
    """
    fetches = tuple(
        fetch
        for fetch in plan.fetches
        if not names.is_intermediate(fetch.ref.name) or len(fetch.sources) < wanted
    )
    complete = {fetch.ref for fetch in plan.fetches} - {fetch.ref for fetch in fetches}
    sends = []
    lacking: dict[BlockRef, list[Member]] = {}
    for send in plan.sends:
        if not names.is_intermediate(send.ref.name):
            sends.append(send)
        elif send.ref not in complete:
            lacking.setdefault(send.ref, []).append(send.peer)
    for ref, members in lacking.items():
        holders = 1 + peers - len(members)
        sends += plan_sends(ref, members, wanted - holders)
    offered = {(send.ref, send.peer) for send in sends}
    withheld: dict[Member, dict[str, BlockRef]] = {}
    for ref, peer, _ in plan.sends:
        if (ref, peer) not in offered:
            withheld.setdefault(peer, {})[names.get_job_id(ref.name)] = ref
    inquiries = tuple((peer, tuple(by_job.values())) for peer, by_job in withheld.items())
    return plan._replace(fetches=fetches, sends=tuple(sends), inquiries=inquiries)


class ArcDifference(NamedTuple):
    """The blocks in an arc that only one of two members holds.

    If both members hold different data under the same name, that name appears in neither list. Such
    copies come from different writes, and repair cannot choose between them. Readers identify the
    right copy by its digest.
    """

    only_here: tuple[BlockRef, ...]
    only_there: tuple[BlockRef, ...]


def handle_compare_arc(inventory: Inventory, message: CompareArc) -> Message:
    """Compare a peer's digest of an arc with the local digest, and return the response.

    If the digests differ, the response lists the arc's blocks or the digests of smaller arcs.
    """
    arc = Arc.read(message.after, message.upto)
    if arc is None:
        return Rejected("an identifier must have 20 bytes")
    if inventory.digest(arc) == message.digest:
        return ArcEqual()
    count = inventory.count(arc)
    parts = arc.parts(min(PARTS_MAX, 1 + 2 * count // LISTED_MAX))
    if count <= LISTED_MAX or len(parts) == 1:
        return ArcBlocks(inventory.refs(arc))
    return SubarcDigests(tuple(map(inventory.digest, parts)))


def compare_arc(peer: Member, arc: Arc, inventory: Inventory) -> Procedure[ArcDifference]:
    """Compare a peer's blocks in an arc with the local inventory, and return the differences.

    Raises:
        Unreachable: the peer does not respond.
        Refused: the peer rejects the request, for example because it is leaving.
        ProtocolError: the peer's responses are invalid.
    """
    local: list[BlockRef] = []
    remote: list[BlockRef] = []
    todo = [arc]
    for _ in range(ASKS_MAX):
        if not todo:
            break
        part = todo.pop()
        digest = inventory.digest(part)
        reply = yield Ask(
            peer, CompareArc(identifier_bytes(part.after), identifier_bytes(part.upto), digest)
        )
        if isinstance(reply, ArcBlocks):
            local += inventory.refs(part)
            remote += [ref for ref in reply.refs if _is_valid_block_ref(part, ref)]
        elif isinstance(reply, SubarcDigests):
            todo += _find_differing_arcs(peer, part, reply, inventory)
        elif not isinstance(reply, ArcEqual):
            raise Refused(f"{peer} did not compare its blocks: {reply}")
    if todo:
        raise ProtocolError(f"{peer}: comparing blocks did not finish in {ASKS_MAX} requests")
    remote_names = {ref.name for ref in remote}
    return ArcDifference(
        tuple(ref for ref in local if ref.name not in remote_names),
        tuple(ref for ref in remote if inventory.named(ref.name) is None),
    )


def _find_differing_arcs(
    peer: Member, arc: Arc, reply: SubarcDigests, inventory: Inventory
) -> list[Arc]:
    parts = arc.parts(len(reply.digests)) if 1 < len(reply.digests) <= PARTS_MAX else ()
    if len(parts) != len(reply.digests) or not parts:
        raise ProtocolError(f"{peer} cut an arc of the ring into {len(reply.digests)} parts")
    return [
        part
        for part, digest in zip(parts, reply.digests, strict=True)
        if inventory.digest(part) != digest
    ]


def _is_valid_block_ref(arc: Arc, ref: BlockRef) -> bool:
    return (
        ref.size_bytes >= 0
        and len(ref.digest) == DIGEST_BYTES
        and names.is_replicated(ref.name)
        and identifier_of(ref.name) in arc
    )
