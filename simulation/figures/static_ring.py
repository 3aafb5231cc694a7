"""Simulate a large ring whose members only answer.

The cost of a lookup in a quiet ring, or in one that has not noticed yet that half of it is dead,
needs no time and no queue: the production code answers each request at once.
"""

from __future__ import annotations

from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.ring.member import RingMember
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import ClusterError
from map_reduce.messages.identifiers import Address, Identifier, Member, identifier_of
from map_reduce.testing.virtual_cluster.world import RandomStream
from simulation.figures.counting import Cost, count_cost
from simulation.ring.settled import Circle, direct_transport, settle

PORT = 9000


def address_of(number: int, ring: int = 0) -> Address:
    """The address of a node, as long as real ones are; each ring has different ones."""
    return Address(f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}", PORT + ring)


def key_of(number: int) -> Identifier:
    """The place of the key with this number."""
    return identifier_of(f"key {number}")


class StaticRing:
    """An ideal ring, some of whose members can be dead without others knowing it.

    Unless ``view_max`` is given, views are no longer than lists. Then the ring has only lists and
    fingers, like those of the papers.
    """

    def __init__(
        self, members: int, successors_max: int, ring: int = 0, view_max: int | None = None
    ) -> None:
        rings = [
            RingMember(
                Member(address_of(number, ring), 1),
                now_s=lambda: 0.0,
                successors_max=successors_max,
                view_max=view_max or successors_max,
            )
            for number in range(members)
        ]
        self.circle = settle(rings, successors_max)
        self.rings = {ring.me.address: ring for ring in rings}

    def kill(self, share: float, draws: RandomStream) -> set[Member]:
        """Kill each member with probability ``share``, but not all; return the dead."""
        dead = {member for member in self.circle.members if draws.chance(share)}
        if len(dead) == len(self.circle.members):
            dead.pop()
        for member in dead:
            del self.rings[member.address]
        self.circle = Circle(ring.me for ring in self.rings.values())
        return dead

    def look_up(self, start: Member, target: Identifier) -> tuple[Cost, bool]:
        """The cost for ``start`` to find the owner, and whether it finds the right one.

        This is ``RingMember.lookup``, but no member remembers which others did not answer.
        """
        cost = Cost()
        procedure = count_cost(lookup(target, [start]), cost, asker=start.address)
        try:
            owners = perform(procedure, direct_transport(self.rings))
        except ClusterError:
            return cost, False
        return cost, owners[0] == self.circle.owner(target)
