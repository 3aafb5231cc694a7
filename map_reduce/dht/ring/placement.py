"""Choose the members that store a block, so that all nodes have about the same load.

Consistent hashing alone is uneven: of n nodes, one owns about log n times its share of the ring.
The Chord paper solves this with virtual nodes (SIGCOMM 2001, section 6.2). But a client that stores
the blocks of a job lists their names anyway, so each block can get the best of several names. With
d names, the fullest of n nodes has log log n / log d above its share (Azar, Broder, Karlin and
Upfal, "Balanced allocations", 1994; for rings: Byers, Considine and Mitzenmacher, "Simple load
balancing for distributed hash tables", 2003). Readers need not know of it.

The load that is balanced is what the *owners* own. Readers ask them first, and they do the repairs.
The copies of a block go to the nodes behind its owner, so this also balances what all nodes hold.
(Balancing what they hold would leave some nodes owning several times their share.)

The known members and loads can be out of date, and other clients place blocks at the same time.
That costs some balance and nothing else, because a block is always where its name says.

The replica group of a key is its owner and the next distinct successors (Dabek et al., CFS, SOSP
2001, section 4.1), or all members if the ring is smaller than the group. It says where to *put*
and where to *look* for copies. It is no quorum of a mutable record, because one change of the
ring makes two groups whose majorities need not overlap.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence

from map_reduce.messages import names
from map_reduce.messages.identifiers import Identifier, Member, identifier_of

CHOICES = 4
"""Possible names of a block. Each costs one SHA-1 and no message. Over 200 nodes the fullest has
1.5 times its share with two, 1.2 with four, 1.1 with eight, and 5 with one."""


class BlockPlacement:
    """Chooses names for blocks and counts the load of each owner.

    Args:
        members: known members of the ring, in any order. If there are none, every block gets its
            first name.
        loads: what members already own, in bytes or any other unit; a missing member owns nothing.
    """

    def __init__(
        self, members: Iterable[Member], loads: Mapping[Member, float] | None = None
    ) -> None:
        self._ring = sorted(members, key=lambda member: member.identifier)
        self._places: list[Identifier] = [member.identifier for member in self._ring]
        known = loads or {}
        self.loads: dict[Member, float] = {member: known.get(member, 0) for member in self._ring}

    def owner(self, name: str) -> Member:
        """The owner of a block with this name, if the ring has exactly these members."""
        at = bisect_left(self._places, identifier_of(name))
        return self._ring[at % len(self._ring)]

    def choose(self, names: Sequence[str], size: float) -> str:
        """The one of d ``names`` whose owner has the least load. ``size`` is added to that load.

        placement = BlockPlacement(members)
        for key in range(1_000_000):
            placement.choose([f"{key}~{choice}" for choice in range(d)], 1)
        placement.loads  # keys by owner
        """
        if not self._ring:
            return names[0]
        owners = [self.owner(name) for name in names]
        chosen = min(range(len(names)), key=lambda number: self.loads[owners[number]])
        self.loads[owners[chosen]] += size
        return names[chosen]


def replica_group(route: Sequence[Member], replicas: int) -> tuple[Member, ...]:
    """The first ``replicas`` distinct nodes of a lookup's answer, the owner first."""
    group = {member.address: member for member in reversed(route)}
    distinct = [member for member in route if group[member.address] is member]
    return tuple(distinct[:replicas])


def copies_wanted(name: str, members: int) -> int:
    """How many members of a replica group of this size must hold the block."""
    return intermediate_copies(members) if names.is_intermediate(name) else members


def intermediate_copies(members: int) -> int:
    """The copies of data between stages: one more than a job's record can lose members.

    Of two members both have a copy, because a job outlives the one that does not keep its record.
    """
    return min(members, max(2, (members + 1) // 2))


def majority(members: int) -> int:
    """The smallest number of members that is more than half."""
    return members // 2 + 1
