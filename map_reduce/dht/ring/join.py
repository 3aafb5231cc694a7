"""Finds a joining node's position: the first half of JOIN (Zave, correctChord.als, ``Join``).

A joiner j searches for the member p with p < j < p's successor. It looks up the owner of its own
identifier, asks that owner for its predecessor, and follows successors from there::

      p ────────── j ────────── p's successor
      ●────────────○────────────●────▶        j copies p's list, and makes p its predecessor

The joiner relies only on p's own response. That list can still contain an earlier incarnation of
the joiner. The joiner now has its address, so that incarnation must be dead, and is omitted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import ClusterError, Refused, Unreachable
from map_reduce.messages import Busy, GetNeighbours, Neighbours
from map_reduce.messages.identifiers import Address, Member, in_open_arc

STEPS_MAX = 64
"""Maximum number of members to query while searching for the join position."""

BUSY_MAX = 20
"""Maximum number of "busy" replies from one member before a join attempt is abandoned."""


class JoinPosition(NamedTuple):
    """The position at which a node joins the ring: between a member and its first successor."""

    predecessor: Member
    # The predecessor's successor list, or ``(predecessor,)`` if the predecessor is alone.
    successors: tuple[Member, ...]


def find_join_position(me: Member, seeds: Sequence[Address]) -> Procedure[JoinPosition]:
    """Find the member that precedes ``me`` on the ring, and that member's successors.

    Raises:
        Unreachable: no seed leads to a member of the ring. The message lists each seed's response.
        Refused: the ring is busy or changing at that position. A later retry can succeed.
    """
    owner = (yield from lookup(me.identifier, seeds))[0]
    at = yield from _ask_neighbours(owner)
    before = at.predecessor
    if before is not None and before.address not in (me.address, owner.address):
        try:
            at = yield from _ask_neighbours(before)
        except Unreachable:
            # Continue from the owner instead. Query it again, because its first response is stale.
            at = yield from _ask_neighbours(owner)
    for _ in range(STEPS_MAX):
        successors = tuple(s for s in at.successors if s.address != me.address)
        head = successors[0] if successors else at.member
        if in_open_arc(at.member.identifier, me.identifier, head.identifier):
            return JoinPosition(at.member, successors or (at.member,))
        at = yield from _ask_neighbours(head)
    raise Refused(
        f"{me} found no place in the ring within {STEPS_MAX} steps, last at {at.member}; "
        "the ring is changing, try again in a few seconds"
    )


def _ask_neighbours(peer: Member) -> Procedure[Neighbours]:
    """Request a peer's predecessor and successors, retrying while the peer is busy.

    Raises:
        Unreachable: the peer does not respond, is not in a ring, or is a different incarnation.
        Refused: the peer stayed busy.
    """
    for _ in range(BUSY_MAX):
        try:
            reply = yield Ask(peer, GetNeighbours())
        except ClusterError as error:
            raise Unreachable(f"{peer}, the node to join: {error}") from error
        if isinstance(reply, Neighbours):
            if reply.member != peer or not reply.successors:
                raise Unreachable(
                    f"{peer}, the node to join, is not in the ring at the moment; it may have "
                    "restarted: try again in a few seconds"
                )
            return reply
        if not isinstance(reply, Busy):
            raise Refused(f"{peer} refused to list its neighbours: {reply}")
    raise Refused(f"{peer}, the node to join, is busy; try again in a few seconds")
