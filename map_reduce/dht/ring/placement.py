"""Chooses the members that store a block, so that all nodes have about the same load.

Plain consistent hashing is uneven: among n nodes, one owns about log n times the average. The Chord
paper solves this with virtual nodes (SIGCOMM 2001, section 6.2). However, a client that stores a
job's blocks lists their names anyway, so it can choose the best of several names for each block.
With d names, the load of the fullest node exceeds the average by log log n / log d (Azar, Broder,
Karlin and Upfal, "Balanced allocations", 1994; for rings: Byers, Considine and Mitzenmacher,
"Simple load balancing for distributed hash tables", 2003). Readers need not know about this choice.

We balance the data that each node *owns*, because owners serve reads first and perform repairs. A
block's copies go to the nodes that follow its owner, so the stored data is balanced as well.
(Balancing the stored data directly would leave some nodes owning several times the average.)

The known members and loads can be stale, and other clients place blocks concurrently. This affects
only the balance, because a block's location always follows from its name.

The replica group of a key consists of its owner and the next distinct successors (Dabek et al.,
CFS, SOSP 2001, section 4.1), or of all members if the ring is smaller than the group. The group
determines where to *store* copies and where to *look* for them. It cannot serve as the quorum for a
mutable record, because a single ring change creates two groups whose majorities need not overlap.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence

from map_reduce.messages import names
from map_reduce.messages.identifiers import Identifier, Member, identifier_of

CHOICES = 4
"""Number of candidate names for each block. Each candidate costs one SHA-1 and no messages.

With 200 nodes, the fullest node has 5 times the average load with one name, 1.5 times with two,
1.2 times with four, and 1.1 times with eight.
"""


class BlockPlacement:
    """Chooses among candidate names for blocks, and tracks the load of each owner.

    Args:
        members: the known members of the ring, in any order. If there are none, every block gets
            its first candidate name.
        loads: each member's existing load, in bytes or any other unit. The default load is zero.
    """

    def __init__(
        self, members: Iterable[Member], loads: Mapping[Member, float] | None = None
    ) -> None:
        self._ring = sorted(members, key=lambda member: member.identifier)
        self._places: list[Identifier] = [member.identifier for member in self._ring]
        known = loads or {}
        self.loads: dict[Member, float] = {member: known.get(member, 0) for member in self._ring}

    def owner(self, name: str) -> Member:
        """Return the owner of a block with this name, assuming that the known members are exact."""
        at = bisect_left(self._places, identifier_of(name))
        return self._ring[at % len(self._ring)]

    def choose(self, names: Sequence[str], size: float) -> str:
        """Return the name whose owner has the lowest load, and add ``size`` to that load.

        For example, with ``d`` names per key::

            placement = BlockPlacement(members)
            for key in range(1_000_000):
                placement.choose([f"{key}~{choice}" for choice in range(d)], 1)
            placement.loads  # number of keys per owner
        """
        if not self._ring:
            return names[0]
        owners = [self.owner(name) for name in names]
        chosen = min(range(len(names)), key=lambda number: self.loads[owners[number]])
        self.loads[owners[chosen]] += size
        return names[chosen]


def replica_group(route: Sequence[Member], replicas: int) -> tuple[Member, ...]:
    """Return the first ``replicas`` distinct nodes of a lookup result, starting with the owner."""
    group = {member.address: member for member in reversed(route)}
    distinct = [member for member in route if group[member.address] is member]
    return tuple(distinct[:replicas])


def target_copy_count(name: str, members: int) -> int:
    """Return how many copies a block needs in a replica group with this many members."""
    return intermediate_copies(members) if names.is_intermediate(name) else members


def intermediate_copies(members: int) -> int:
    """Return how many copies an intermediate block needs in a group with this many members.

    This is one more than the number of members that a job's record can afford to lose. In a group
    of two, both get a copy, because a job survives the loss of the node without its record.
    """
    return min(members, max(2, (members + 1) // 2))


def majority(members: int) -> int:
    """Return the smallest number of members that forms a majority."""
    return members // 2 + 1
