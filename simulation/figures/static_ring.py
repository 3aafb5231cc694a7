"""A large ring whose members respond to requests but run no maintenance.

Measuring a lookup in a stable ring, or in one that has not yet noticed a mass failure, requires no
clock and no event queue. The production code simply handles each request synchronously.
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
    """Return a node's address, which has a realistic length and differs from ring to ring."""
    return Address(f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}", PORT + ring)


def key_of(number: int) -> Identifier:
    """Return the ring identifier of the key with this number."""
    return identifier_of(f"key {number}")


class StaticRing:
    """An ideal ring in which members can die without the others noticing.

    Unless ``view_max`` is given, membership views are no longer than successor lists. Lookups then
    use only successor lists and fingers, as in the papers.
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
        """Kill each member with probability ``share`` (but never all), and return the dead."""
        dead = {member for member in self.circle.members if draws.chance(share)}
        if len(dead) == len(self.circle.members):
            dead.pop()
        for member in dead:
            del self.rings[member.address]
        self.circle = Circle(ring.me for ring in self.rings.values())
        return dead

    def look_up(self, start: Member, target: Identifier) -> tuple[Cost, bool]:
        """Look up ``target`` from ``start``, and return the cost and whether the owner is correct.

        This works like ``RingMember.lookup``, except that members do not remember unresponsive
        peers.
        """
        cost = Cost()
        procedure = count_cost(lookup(target, [start]), cost, asker=start.address)
        try:
            owners = perform(procedure, direct_transport(self.rings))
        except ClusterError:
            return cost, False
        return cost, owners[0] == self.circle.owner(target)
