"""Counts, from outside the ring, the blocks that have too few copies.

Every member is asked once for the number, the bytes and the digest of its blocks in each arc::

    arc (a, b]      b: 12 blocks, d1    c: 12 blocks, d1    d: 12 blocks, d1     all is well
    arc (b, c]      c: 10 blocks, d2    d: 10 blocks, d2    e:  9 blocks, d3     list these

Blocks are listed and counted one by one only if the members of a replica group differ, and at most
``COUNTED_MAX`` in total. Beyond that, the numbers alone give a minimum of missing copies. So a
healthy ring costs one request for each member (and each ``ARCS_MAX`` arcs), however much it holds.
Members also differ while a pipeline has intermediate blocks, which only some of them hold.
The result can be slightly out of date, since blocks come and go. One count cannot tell a lost copy
from a block that is being written or deleted, but two can: see :meth:`BlocksHealth.since`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from map_reduce.dht.blocks.anti_entropy import compare_arc
from map_reduce.dht.blocks.inventory import Arc, Inventory
from map_reduce.dht.ring.placement import copies_wanted, intermediate_copies, replica_group
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import (
    ClusterError,
    Refused,
)
from map_reduce.messages import (
    ArcEnds,
    ArcSummaries,
    ArcSummary,
    GetArcs,
    Message,
    No,
    identifier_bytes,
    names,
)
from map_reduce.messages.identifiers import (
    Member,
)

ARCS_MAX = 256
"""Arcs in one request: about 12 kB."""

COUNTED_MAX = 100_000
"""Copies that are listed one by one."""


class ArcHealth(NamedTuple):
    """The blocks that one member owns.

    Attributes:
        blocks, size_bytes: the blocks that any member holds, each counted once.
        short: how many of them have too few copies in their replica group.
        exact: whether ``short`` is exact; otherwise it is a minimum.
        short_names: their names, if ``short`` is exact.
    """

    owner: Member
    blocks: int
    size_bytes: int
    short: int
    exact: bool
    short_names: frozenset[str] = frozenset()


class BlocksHealth(NamedTuple):
    """The state of the blocks of a ring. ``problems`` names the members that could not be asked;
    they count as empty."""

    arcs: tuple[ArcHealth, ...]
    problems: tuple[str, ...]

    @property
    def short(self) -> int:
        """How many blocks have too few copies, at least."""
        return sum(arc.short for arc in self.arcs)

    def since(self, earlier: BlocksHealth) -> BlocksHealth:
        """Count only the blocks that already had too few copies in an earlier count.

        Nothing is left out if the members have changed, or if the names of the blocks are unknown.
        """
        owners = [arc.owner for arc in self.arcs]
        if self.problems or earlier.problems or owners != [arc.owner for arc in earlier.arcs]:
            return self
        arcs = []
        for arc, before in zip(self.arcs, earlier.arcs, strict=True):
            lasting = arc.short_names & before.short_names
            are_named = arc.exact and before.exact
            arcs.append(arc._replace(short=len(lasting), short_names=lasting) if are_named else arc)
        return self._replace(arcs=tuple(arcs))


def answer_summaries(inventory: Inventory, message: GetArcs) -> Message:
    """A member's immediate answer to GetArcs."""
    if len(message.arcs) > ARCS_MAX:
        return No(f"a request can cover at most {ARCS_MAX} arcs")
    summaries = []
    for ends in message.arcs:
        arc = Arc.read(ends.after, ends.upto)
        if arc is None:
            return No("an identifier must have 20 bytes")
        summaries.append(_summary(inventory, arc))
    return ArcSummaries(tuple(summaries))


def _summary(inventory: Inventory, arc: Arc) -> ArcSummary:
    refs = inventory.refs(arc)
    size_bytes = sum(ref.size_bytes for ref in refs)
    intermediate = sum(names.is_intermediate(ref.name) for ref in refs)
    return ArcSummary(len(refs), size_bytes, inventory.digest(arc), intermediate)


def count_block_copies(members: Sequence[Member], *, replicas: int) -> Procedure[BlocksHealth]:
    """Count the copies on a ring of these members, which are in ring order."""
    arcs = [
        Arc(members[number - 1].identifier, member.identifier)
        for number, member in enumerate(members)
    ]
    summaries_by_member: dict[Member, tuple[ArcSummary, ...]] = {}
    problems: list[str] = []
    for member in members:
        try:
            summaries_by_member[member] = yield from _summaries(member, arcs)
        except ClusterError as error:
            problems.append(str(error))
    listed = 0
    arc_healths = []
    for number, arc in enumerate(arcs):
        line = (*members[number:], *members[:number])
        group = replica_group(line, replicas)
        summaries = {
            member: summaries_by_member[member][number]
            for member in line
            if member in summaries_by_member
        }
        blocks = max((summary.blocks for summary in summaries.values()), default=0)
        size_bytes = max((summary.size_bytes for summary in summaries.values()), default=0)
        short = _short_at_least(group, summaries)
        exact = _is_fully_replicated(group, summaries)
        copies = sum(summary.blocks for summary in summaries.values())
        short_names: frozenset[str] = frozenset()
        if not exact and listed + copies <= COUNTED_MAX:
            listed += copies
            try:
                blocks, size_bytes, short_names = yield from _count(arc, group, summaries)
                short = len(short_names)
                exact = True
            except ClusterError as error:
                problems.append(str(error))
        arc_healths.append(
            ArcHealth(members[number], blocks, size_bytes, short, exact, short_names)
        )
    return BlocksHealth(tuple(arc_healths), tuple(problems))


def _summaries(member: Member, arcs: Sequence[Arc]) -> Procedure[tuple[ArcSummary, ...]]:
    summaries: list[ArcSummary] = []
    for first in range(0, len(arcs), ARCS_MAX):
        batch = arcs[first : first + ARCS_MAX]
        ends = tuple(ArcEnds(*map(identifier_bytes, arc)) for arc in batch)
        reply = yield Ask(member, GetArcs(ends))
        if not isinstance(reply, ArcSummaries) or len(reply.arcs) != len(batch):
            raise Refused(f"{member} did not list its blocks: {reply}")
        summaries += reply.arcs
    return tuple(summaries)


def _is_fully_replicated(group: Sequence[Member], summaries: Mapping[Member, ArcSummary]) -> bool:
    """Whether all members of the group hold the same blocks, and no other member holds any."""
    inside = {summaries[member].digest if member in summaries else None for member in group}
    outside = any(summary.blocks for member, summary in summaries.items() if member not in group)
    return len(inside) == 1 and None not in inside and not outside


def _short_at_least(group: Sequence[Member], summaries: Mapping[Member, ArcSummary]) -> int:
    """Return a minimum of the blocks with too few copies: the largest count of any member less the
    smallest count in the group. For intermediate blocks: the largest count less the number for
    which the group's copies would be enough."""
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
    """Blocks, bytes, and the names of blocks that lack a copy, from lists of all holders."""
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
    short = frozenset(name for name in sizes if copies[name] < copies_wanted(name, len(group)))
    return len(sizes), sum(sizes.values()), short
