"""Find a joiner's place: the first half of JOIN (Zave, correctChord.als, ``Join``).

A joiner j looks for the member p with p < j < p's successor. It asks the ring for the owner of
its own identifier, asks that owner for its predecessor, and follows successors from there::

      p ────────── j ────────── p's successor
      ●────────────○────────────●────▶        j takes p's list, and p for its predecessor

The joiner uses only p's own answer. That list can still name an earlier incarnation of the joiner
at the joiner's own place. It is dead, since the joiner has its address now, and is left out.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import ClusterError, Refused, Unreachable
from map_reduce.messages import Busy, GetNeighbours, Neighbours
from map_reduce.messages.identifiers import Address, Member, between

STEPS_MAX = 64
"""Members asked on the way to the place."""

BUSY_MAX = 20
"""How often one member may answer "busy" before the joiner gives up for now."""


class JoinPosition(NamedTuple):
    """The place of a joiner: between this member and its first successor."""

    predecessor: Member
    successors: tuple[Member, ...]  # as the predecessor has them; (predecessor,) if it is alone


def find_join_position(me: Member, seeds: Sequence[Address]) -> Procedure[JoinPosition]:
    """The member before ``me``, and its successors.

    Raises:
        Unreachable: no seed leads to a member of the ring; the text names the seeds with their
            answers.
        Refused: the ring is busy or changing at that place. Trying again later can help.
    """
    owner = (yield from lookup(me.identifier, seeds))[0]
    at = yield from _ask_neighbours(owner)
    before = at.predecessor
    if before is not None and before.address not in (me.address, owner.address):
        try:
            at = yield from _ask_neighbours(before)
        except Unreachable:  # go round from the owner again, since its first answer is old
            at = yield from _ask_neighbours(owner)
    for _ in range(STEPS_MAX):
        successors = tuple(s for s in at.successors if s.address != me.address)
        head = successors[0] if successors else at.member
        if between(at.member.identifier, me.identifier, head.identifier):
            return JoinPosition(at.member, successors or (at.member,))
        at = yield from _ask_neighbours(head)
    raise Refused(
        f"{me} found no place in the ring within {STEPS_MAX} steps, last at {at.member}; "
        "the ring is changing, try again in a few seconds"
    )


def _ask_neighbours(peer: Member) -> Procedure[Neighbours]:
    """Ask the peer for its neighbours.

    Raises:
        Unreachable: the peer does not answer, is in no ring, or is another incarnation.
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
