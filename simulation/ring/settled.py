"""Builds a ring directly in its converged state, without simulating the joins.

Joining ten thousand members one by one would take hours of virtual time before a measurement could
start. Instead, successor lists, predecessors, views and fingers are set to the values that the
protocol converges to. The production finger table is filled by giving it the owner of each start
that it requests. Every member then runs the production ``stabilize`` twice, which fills in the rest
of its state.

``tests/simulation/test_settled_ring.py`` compares the result with a ring that was built by joins.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence

from map_reduce.dht.ring.fingers import FingerTable
from map_reduce.dht.ring.member import MemberStatus, RingMember
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import NotListening
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Address, Identifier, Member

ROUNDS = 2
"""Number of stabilization rounds after building a ring. The second round changes nothing."""


class Circle:
    """A set of members sorted in ring order, which can find the true owner of any identifier."""

    def __init__(self, members: Iterable[Member]) -> None:
        self.members = sorted(members, key=lambda m: m.identifier)
        self._identifiers = [m.identifier for m in self.members]

    def owner(self, target: Identifier) -> Member:
        """Return the first member at or after the target, clockwise."""
        return self.members[self.place_of(target)]

    def place_of(self, target: Identifier) -> int:
        """Return the index of the target's owner in ``members``."""
        return bisect_left(self._identifiers, target) % len(self.members)

    def behind(self, member: Member) -> tuple[Member, ...]:
        """Return the other members clockwise from ``member``, or all if it is not a member."""
        index = self.place_of(member.identifier) if self.members else 0
        others = (*self.members[index + 1 :], *self.members[:index])
        return others if self.members[index : index + 1] == [member] else tuple(self.members)

    def clockwise_from(self, place: int, number: int) -> tuple[Member, ...]:
        """Return up to ``number`` distinct members, clockwise from the index ``place``."""
        end = place + min(number, len(self.members))
        members = self.members[place:end]
        return (*members, *self.members[: end - place - len(members)])


def settle(rings: Sequence[RingMember], successors_max: int) -> Circle:
    """Arrange members that have not joined any ring into one ideal ring."""
    circle = Circle(ring.me for ring in rings)
    by_address = {ring.me.address: ring for ring in rings}
    for ring in rings:
        index = circle.place_of(ring.me.identifier)
        following = circle.clockwise_from(
            (index + 1) % len(rings), min(successors_max, len(rings) - 1)
        )
        ring.predecessor = circle.members[index - 1]
        ring.successors = following or (ring.me,)
        ring.standing = MemberStatus.MEMBER
        view = ring.acquaintances.members
        view.learn(
            circle.clockwise_from((index + 1) % len(rings), min(view.members_max, len(rings) - 1))
        )
        view.clear_updates()
        if has_fingers(ring, successors_max):
            fill_fingers(ring.fingers, ring.successors[-1], circle)
    for _ in range(ROUNDS):
        for ring in rings:
            perform(ring.stabilize(), direct_transport(by_address, ring.me))
    return circle


def has_fingers(ring: RingMember, successors_max: int) -> bool:
    """Return whether a member of a converged ring needs fingers.

    As in ``fix_finger``, it needs none if its successor list or its view holds the whole ring.
    """
    if ring.alone or len(ring.successors) < successors_max:
        return False
    return ring.acquaintances.members.is_full


def fill_fingers(fingers: FingerTable, last_successor: Member, circle: Circle) -> None:
    """Point each finger beyond the successor list at the true owner of its start."""
    covered = last_successor.identifier
    while (start := fingers.next_start(covered)) is not None:
        fingers.record_owner(start, circle.owner(start))


def direct_transport(
    rings: Mapping[Address, RingMember], sender: Member | None = None
) -> Callable[[Ask], Message]:
    """Return a synchronous transport to the members in ``rings``. All other addresses are down."""

    def ask(request: Ask) -> Message:
        ring = rings.get(request.address)
        if ring is None:
            raise NotListening(f"{request.address} refuses connections")
        if sender is not None:
            ring.record_contact(sender)
        reply = ring.handle(request.message, sender)
        assert reply is not None, f"{request.message} is no message of the ring"
        return reply

    return ask
