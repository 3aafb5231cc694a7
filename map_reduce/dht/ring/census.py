"""Queries every reachable node for its view of the ring, even if the ring is broken.

A survey (``survey.py``) walks around a single ring and trusts it. A census instead queries every
node that any response mentions as a successor, predecessor or contact, until it discovers no new
nodes. It therefore also finds separate rings, members that nobody points to, and members that are
cut off. A census changes nothing and trusts no single response: the invariants are checked against
all responses together.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from map_reduce.dht.ring.invariants import RingStates, index_by_member
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import ClusterError, NotTrusted
from map_reduce.messages import GetRingView, Neighbours, RingView
from map_reduce.messages.identifiers import Address, Member

ASKS_MAX = 10_000
"""Maximum number of nodes to query in one census."""

MEMBER = "member"
"""The value of ``RingView.standing`` for a node that is in the ring."""


class SilentMember(NamedTuple):
    """A member that its peers still list, but that did not respond as the listed incarnation."""

    member: Member
    why: str
    # True if the node is running, but one side rejects the other's credentials.
    is_untrusted: bool = False


class Census(NamedTuple):
    """The responses of all nodes that a census reached.

    Attributes:
        places: each responding node's view of the ring, in ring order.
        silent: listed successors and predecessors that did not respond. Contacts are not included.
    """

    places: tuple[RingView, ...]
    silent: tuple[SilentMember, ...]

    def ring(self) -> RingStates:
        """Return the members' states for invariant checks. Unresponsive members count as dead."""
        return index_by_member(
            [
                Neighbours(place.member, place.predecessor, place.successors)
                for place in self.places
                if place.standing == MEMBER
            ]
        )

    def cut_off(self) -> tuple[Member, ...]:
        """Return the members that have stopped serving because none of their peers respond."""
        return tuple(place.member for place in self.places if place.cut_off)


def census(start: Sequence[Address]) -> Procedure[Census]:
    """Query every node that is discoverable from ``start``. Unlisted nodes are missed."""
    places: dict[Address, RingView] = {}
    failures: dict[Address, str] = {}
    untrusted: set[Address] = set()
    waiting = deque(dict.fromkeys(start))
    seen = set(waiting)
    while waiting and len(places) + len(failures) < ASKS_MAX:
        address = waiting.popleft()
        try:
            reply = yield Ask(address, GetRingView())
        except ClusterError as error:
            failures[address] = str(error).removeprefix(f"{address}: ")
            if isinstance(error, NotTrusted):
                untrusted.add(address)
            continue
        if not isinstance(reply, RingView):
            failures[address] = f"{address} answered {type(reply).__name__}"
            continue
        # Use the address that the node reports, because ``address`` can be an alias.
        places[reply.member.address] = reply
        seen.add(reply.member.address)
        named = [*(member.address for member in _list_neighbours(reply)), *reply.contacts]
        unseen = [other for other in dict.fromkeys(named) if other not in seen]
        seen.update(unseen)
        waiting.extend(unseen)
    ordered = tuple(sorted(places.values(), key=lambda place: place.member.identifier))
    return Census(ordered, _find_silent(ordered, failures, untrusted))


def _list_neighbours(place: RingView) -> tuple[Member, ...]:
    if place.standing != MEMBER:
        return ()
    return place.successors if place.predecessor is None else (*place.successors, place.predecessor)


def _find_silent(
    places: Sequence[RingView], failures: dict[Address, str], untrusted: set[Address]
) -> tuple[SilentMember, ...]:
    answered = {place.member for place in places}
    named = dict.fromkeys(member for place in places for member in _list_neighbours(place))
    return tuple(
        SilentMember(
            member,
            failures.get(member.address, "it has since been restarted"),
            member.address in untrusted,
        )
        for member in sorted(named, key=lambda member: member.identifier)
        if member not in answered
    )
