"""Create a ring in its state after a long quiet time, without simulating the way there.

If ten thousand members joined one after the other, that would take hours of virtual time, and
measurements begin only after it. So lists, predecessors, views and fingers are set to the
protocol's final values; the production table of fingers asks for one start after another and gets
each owner. Then every member runs the production's stabilize twice, which adds all other knowledge.

``tests/simulation/test_settled_ring.py`` compares both ways.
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
"""Rounds of stabilize; the second changes nothing."""


class Circle:
    """Members in ring order, and the owner of each place."""

    def __init__(self, members: Iterable[Member]) -> None:
        self.members = sorted(members, key=lambda m: m.identifier)
        self._places = [m.identifier for m in self.members]

    def owner(self, target: Identifier) -> Member:
        """The first member at or behind the target."""
        return self.members[self.place_of(target)]

    def place_of(self, target: Identifier) -> int:
        """The index of the owner in ring order."""
        return bisect_left(self._places, target) % len(self.members)

    def behind(self, member: Member) -> tuple[Member, ...]:
        """All other members, clockwise from this one; all members if it is not one of them."""
        place = self.place_of(member.identifier) if self.members else 0
        others = (*self.members[place + 1 :], *self.members[:place])
        return others if self.members[place : place + 1] == [member] else tuple(self.members)

    def from_place(self, place: int, number: int) -> tuple[Member, ...]:
        """Up to ``number`` members clockwise from a place, each once."""
        end = place + min(number, len(self.members))
        members = self.members[place:end]
        return (*members, *self.members[: end - place - len(members)])


def settle(rings: Sequence[RingMember], successors_max: int) -> Circle:
    """Make members that are in no ring yet one ideal ring."""
    circle = Circle(ring.me for ring in rings)
    by_address = {ring.me.address: ring for ring in rings}
    for ring in rings:
        place = circle.place_of(ring.me.identifier)
        behind = circle.from_place((place + 1) % len(rings), min(successors_max, len(rings) - 1))
        ring.predecessor = circle.members[place - 1]
        ring.successors = behind or (ring.me,)
        ring.standing = MemberStatus.MEMBER
        view = ring.acquaintances.members
        view.learn(
            circle.from_place((place + 1) % len(rings), min(view.members_max, len(rings) - 1))
        )
        view.clear_news()
        if has_fingers(ring, successors_max):
            fill_fingers(ring.fingers, ring.successors[-1], circle)
    for _ in range(ROUNDS):
        for ring in rings:
            perform(ring.stabilize(), direct_transport(by_address, ring.me))
    return circle


def has_fingers(ring: RingMember, successors_max: int) -> bool:
    """Whether a member needs fingers after a long quiet time. As in fix_finger, it needs none if
    the list or the view holds the whole ring."""
    if ring.alone or len(ring.successors) < successors_max:
        return False
    return ring.acquaintances.members.is_full


def fill_fingers(fingers: FingerTable, last_successor: Member, circle: Circle) -> None:
    """Set all fingers to their right values."""
    covered = last_successor.identifier
    while (start := fingers.next_start(covered)) is not None:
        fingers.found(start, circle.owner(start))


def direct_transport(
    rings: Mapping[Address, RingMember], sender: Member | None = None
) -> Callable[[Ask], Message]:
    """Answer each Ask at once from ``rings``; no other member is up."""

    def ask(request: Ask) -> Message:
        ring = rings.get(request.address)
        if ring is None:
            raise NotListening(f"{request.address} refuses connections")
        if sender is not None:
            ring.heard_from(sender)
        reply = ring.handle(request.message, sender)
        assert reply is not None, f"{request.message} is no message of the ring"
        return reply

    return ask
