"""Counts the under-replicated blocks of a ring, from outside the ring.

Each member is asked once for the number, total size and digest of its blocks in every arc::

    arc (a, b]      b: 12 blocks, d1    c: 12 blocks, d1    d: 12 blocks, d1     healthy
    arc (b, c]      c: 10 blocks, d2    d: 10 blocks, d2    e:  9 blocks, d3     list the blocks

Blocks are listed individually only if the members of a replica group differ, and only up to
``COUNTED_MAX`` in total. Beyond that limit, the counts alone give a lower bound. Checking a healthy
ring therefore costs one request per member (and per ``ARCS_MAX`` arcs), however much it stores.
Members also differ while a pipeline has intermediate blocks, which only some of them hold.

The result can be slightly stale, because blocks come and go. A single count cannot distinguish a
lost copy from a block that is being written or deleted, but two counts can: see
:meth:`BlocksHealth.intersect_with_earlier`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from map_reduce.dht.blocks.anti_entropy import compare_arc
from map_reduce.dht.blocks.inventory import Arc, Inventory
from map_reduce.dht.ring.placement import intermediate_copies, replica_group, target_copy_count
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import (
    ClusterError,
    Refused,
)
from map_reduce.messages import (
    ArcBounds,
    ArcSummaries,
    ArcSummary,
    GetArcs,
    Message,
    Rejected,
    identifier_bytes,
    names,
)
from map_reduce.messages.identifiers import (
    Member,
)

ARCS_MAX = 256
"""Maximum number of arcs per request, which then has about 12 kB."""

COUNTED_MAX = 100_000
"""Maximum number of block copies that one health check lists individually."""


class ArcHealth(NamedTuple):
    """The replication status of the blocks that one member owns.

    Attributes:
        blocks, size_bytes: the number and total size of the distinct blocks that any member holds.
        short: the number of these blocks that have too few copies in their replica group.
        exact: whether ``short`` is exact. Otherwise it is a lower bound.
        under_replicated_names: the names of the under-replicated blocks, if ``short`` is exact.
    """

    owner: Member
    blocks: int
    size_bytes: int
    short: int
    exact: bool
    under_replicated_names: frozenset[str] = frozenset()


class BlocksHealth(NamedTuple):
    """The replication status of all blocks in a ring.

    ``problems`` has an error for each member that could not be queried. These members are treated
    as holding no blocks.
    """

    arcs: tuple[ArcHealth, ...]
    problems: tuple[str, ...]

    @property
    def short(self) -> int:
        """A lower bound on the number of under-replicated blocks."""
        return sum(arc.short for arc in self.arcs)

    def intersect_with_earlier(self, earlier: BlocksHealth) -> BlocksHealth:
        """Return this status, counting only blocks that were also under-replicated in ``earlier``.

        Nothing is filtered out if the members have changed, or if the blocks' names are unknown.
        """
        owners = [arc.owner for arc in self.arcs]
        if self.problems or earlier.problems or owners != [arc.owner for arc in earlier.arcs]:
            return self
        arcs = []
        for arc, before in zip(self.arcs, earlier.arcs, strict=True):
            lasting = arc.under_replicated_names & before.under_replicated_names
            are_named = arc.exact and before.exact
            arcs.append(
                arc._replace(short=len(lasting), under_replicated_names=lasting)
                if are_named
                else arc
            )
        return self._replace(arcs=tuple(arcs))


def handle_get_arcs(inventory: Inventory, message: GetArcs) -> Message:
    """Respond to GetArcs with a summary of this member's blocks in each requested arc."""
    if len(message.arcs) > ARCS_MAX:
        return Rejected(f"a request can cover at most {ARCS_MAX} arcs")
    summaries = []
    for ends in message.arcs:
        arc = Arc.read(ends.after, ends.upto)
        if arc is None:
            return Rejected("an identifier must have 20 bytes")
        summaries.append(_summarize_arc(inventory, arc))
    return ArcSummaries(tuple(summaries))


def _summarize_arc(inventory: Inventory, arc: Arc) -> ArcSummary:
    refs = inventory.refs(arc)
    size_bytes = sum(ref.size_bytes for ref in refs)
    intermediate = sum(names.is_intermediate(ref.name) for ref in refs)
    return ArcSummary(len(refs), size_bytes, inventory.digest(arc), intermediate)


def count_block_copies(members: Sequence[Member], *, replicas: int) -> Procedure[BlocksHealth]:
    """Count the copies of all blocks on the given members, which must be in ring order."""
    arcs = [
        Arc(members[number - 1].identifier, member.identifier)
        for number, member in enumerate(members)
    ]
    summaries_by_member: dict[Member, tuple[ArcSummary, ...]] = {}
    problems: list[str] = []
    for member in members:
        try:
            summaries_by_member[member] = yield from _fetch_arc_summaries(member, arcs)
        except ClusterError as error:
            problems.append(str(error))
    listed = 0
    arc_healths = []
    for number, arc in enumerate(arcs):
        route = (*members[number:], *members[:number])
        group = replica_group(route, replicas)
        summaries = {
            member: summaries_by_member[member][number]
            for member in route
            if member in summaries_by_member
        }
        blocks = max((summary.blocks for summary in summaries.values()), default=0)
        size_bytes = max((summary.size_bytes for summary in summaries.values()), default=0)
        short = _under_replicated_lower_bound(group, summaries)
        exact = _is_fully_replicated(group, summaries)
        copies = sum(summary.blocks for summary in summaries.values())
        under_replicated_names: frozenset[str] = frozenset()
        if not exact and listed + copies <= COUNTED_MAX:
            listed += copies
            try:
                blocks, size_bytes, under_replicated_names = yield from _count(
                    arc, group, summaries
                )
                short = len(under_replicated_names)
                exact = True
            except ClusterError as error:
                problems.append(str(error))
        arc_healths.append(
            ArcHealth(members[number], blocks, size_bytes, short, exact, under_replicated_names)
        )
    return BlocksHealth(tuple(arc_healths), tuple(problems))


def _fetch_arc_summaries(member: Member, arcs: Sequence[Arc]) -> Procedure[tuple[ArcSummary, ...]]:
    summaries: list[ArcSummary] = []
    for first in range(0, len(arcs), ARCS_MAX):
        batch = arcs[first : first + ARCS_MAX]
        ends = tuple(ArcBounds(*map(identifier_bytes, arc)) for arc in batch)
        reply = yield Ask(member, GetArcs(ends))
        if not isinstance(reply, ArcSummaries) or len(reply.arcs) != len(batch):
            raise Refused(f"{member} did not list its blocks: {reply}")
        summaries += reply.arcs
    return tuple(summaries)


def _is_fully_replicated(group: Sequence[Member], summaries: Mapping[Member, ArcSummary]) -> bool:
    """Return whether all group members hold the same blocks, and no other member holds any."""
    inside = {summaries[member].digest if member in summaries else None for member in group}
    outside = any(summary.blocks for member, summary in summaries.items() if member not in group)
    return len(inside) == 1 and None not in inside and not outside


def _under_replicated_lower_bound(
    group: Sequence[Member], summaries: Mapping[Member, ArcSummary]
) -> int:
    """Return a lower bound on the number of under-replicated blocks in an arc.

    For ordinary blocks, this is the largest count of any member minus the smallest count in the
    group. For intermediate blocks, it is the largest count minus the number of blocks that the
    group's copies could fully replicate.
    """
    counts = {
        member: summary.blocks - summary.intermediate for member, summary in summaries.items()
    }
    short = max(counts.values(), default=0) - min(counts.get(member, 0) for member in group)
    most = max((summary.intermediate for summary in summaries.values()), default=0)
    copies = sum(summaries[member].intermediate for member in group if member in summaries)
    return short + max(0, most - copies // intermediate_copies(len(group)))


def _count(
    arc: Arc, group: Sequence[Member], summaries: Mapping[Member, ArcSummary]
) -> Procedure[tuple[int, int, frozenset[str]]]:
    """List an arc's blocks, and return their count, total size and under-replicated names."""
    copies: Counter[str] = Counter()
    sizes: dict[str, int] = {}
    empty = Inventory()
    for member, summary in summaries.items():
        if not summary.blocks:
            continue
        refs = (yield from compare_arc(member, arc, empty)).only_there
        sizes.update((ref.name, ref.size_bytes) for ref in refs)
        if member in group:
            copies.update(ref.name for ref in refs)
    short = frozenset(name for name in sizes if copies[name] < target_copy_count(name, len(group)))
    return len(sizes), sum(sizes.values()), short
