"""Ask every reachable node for its view of the ring, even if the ring is broken.

A survey (``survey.py``) goes round one ring and trusts it. The census asks every node that any
answer names, in a list, as predecessor or as contact, until no new name comes up. So it also
finds both of two separate rings, members that no other member points at, and members that are cut
off. It changes nothing and trusts no single answer: the invariants are checked on all answers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from map_reduce.dht.ring.invariants import RingStates, index_by_member
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import ClusterError, NotTrusted
from map_reduce.messages import GetPlace, Neighbours, Place
from map_reduce.messages.identifiers import Address, Member

ASKS_MAX = 10_000
"""Nodes asked in one census."""

MEMBER = "member"
"""The value of ``Place.standing`` for a node that is in the ring."""


class SilentMember(NamedTuple):
    """A member that others point at, and that did not answer as this incarnation."""

    member: Member
    why: str
    is_untrusted: bool = False  # it runs, but the credentials of one side are not accepted


class Census(NamedTuple):
    """The answers of all nodes.

    Attributes:
        places: in ring order.
        silent: members in lists or predecessors that did not answer; contacts do not count.
    """

    places: tuple[Place, ...]
    silent: tuple[SilentMember, ...]

    def ring(self) -> RingStates:
        """The members' states, for the invariants. Members that did not answer count as dead."""
        return index_by_member(
            [
                Neighbours(place.member, place.predecessor, place.successors)
                for place in self.places
                if place.standing == MEMBER
            ]
        )

    def cut_off(self) -> tuple[Member, ...]:
        """Members that own and serve nothing, because none of the members they know answers."""
        return tuple(place.member for place in self.places if place.cut_off)


def census(start: Sequence[Address]) -> Procedure[Census]:
    """Ask every node that can be found from ``start``. A node that no other names is missed."""
    places: dict[Address, Place] = {}
    failures: dict[Address, str] = {}
    untrusted: set[Address] = set()
    waiting = deque(dict.fromkeys(start))
    seen = set(waiting)
    while waiting and len(places) + len(failures) < ASKS_MAX:
        address = waiting.popleft()
        try:
            reply = yield Ask(address, GetPlace())
        except ClusterError as error:
            failures[address] = str(error).removeprefix(f"{address}: ")
            if isinstance(error, NotTrusted):
                untrusted.add(address)
            continue
        if not isinstance(reply, Place):
            failures[address] = f"{address} answered {type(reply).__name__}"
            continue
        places[reply.member.address] = reply  # not ``address``, which can be an alias
        seen.add(reply.member.address)
        named = [*(member.address for member in _list_neighbours(reply)), *reply.contacts]
        unseen = [other for other in dict.fromkeys(named) if other not in seen]
        seen.update(unseen)
        waiting.extend(unseen)
    ordered = tuple(sorted(places.values(), key=lambda place: place.member.identifier))
    return Census(ordered, _find_silent(ordered, failures, untrusted))


def _list_neighbours(place: Place) -> tuple[Member, ...]:
    if place.standing != MEMBER:
        return ()
    return place.successors if place.predecessor is None else (*place.successors, place.predecessor)


def _find_silent(
    places: Sequence[Place], failures: dict[Address, str], untrusted: set[Address]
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
