"""Lists the members of a ring in ring order, by following successor lists.

A survey advances one whole list at a time. It asks a member for its successors, then asks the last
of these, and so on until a list wraps around to the start. A ring that fits into one list takes two
requests. The result can be stale: it can include a member that has just died, or miss one that has
just joined.
"""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.dht.ring.lookup import describe_unexpected_reply, format_failure
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import FindSuccessor, Route, identifier_bytes
from map_reduce.messages.identifiers import Address, Member, distance, in_open_arc

SURVEY_REQUESTS_MAX = 10_000
"""Maximum number of members to query in one survey of the ring."""


def survey(start: Sequence[Member | Address]) -> Procedure[tuple[Member, ...]]:
    """Return the ring's members, clockwise from the first peer in ``start`` that responds.

    Raises:
        Unreachable: no peer in ``start`` responds as a member. The message lists each response.
    """
    failures: list[str] = []
    for peer in start:
        try:
            members = yield from _ask_successors(peer)
        except ClusterError as error:
            failures.append(format_failure(peer, str(error)))
            continue
        return (yield from _walk_ring(members))
    raise Unreachable(
        "no member of a ring answers; " + "; ".join(failures or ["no address is known"])
    )


def _walk_ring(first_list: tuple[Member, ...]) -> Procedure[tuple[Member, ...]]:
    first, *rest = first_list
    known: dict[Address, Member] = {first.address: first}
    at = first
    ahead = _select_members_in_arc(first, first, rest)
    asks = 0
    while ahead and asks < SURVEY_REQUESTS_MAX:
        known.update((member.address, member) for member in ahead)
        if any(member.address == first.address for member in rest):
            # The list has wrapped around to the first member.
            break
        for peer in reversed(ahead):
            asks += 1
            try:
                _, *rest = yield from _ask_successors(peer)
            except ClusterError:
                continue
            at = peer
            break
        else:
            # None of the members ahead responded, so return the members found so far.
            break
        ahead = _select_members_in_arc(first, at, rest)
    here = first.identifier
    return tuple(sorted(known.values(), key=lambda m: distance(here, m.identifier)))


def _select_members_in_arc(first: Member, at: Member, members: Sequence[Member]) -> list[Member]:
    """Return the ``members`` that lie clockwise between ``at`` and ``first``, nearest first."""
    ahead = [m for m in members if in_open_arc(at.identifier, m.identifier, first.identifier)]
    return sorted(ahead, key=lambda m: distance(at.identifier, m.identifier))


def successors_request(peer: Member | Address) -> Ask:
    """Build a request for a peer's successors, as a lookup of the peer's own identifier.

    Every member owns its own identifier, so it serves this lookup itself, even while it is busy.
    """
    address = peer.address if isinstance(peer, Member) else peer
    return Ask(peer, FindSuccessor(identifier_bytes(address.identifier)))


def _ask_successors(peer: Member | Address) -> Procedure[tuple[Member, ...]]:
    """Query a peer, and return that peer followed by its successors."""
    reply = yield successors_request(peer)
    if isinstance(reply, Route) and reply.owns:
        return reply.members
    if isinstance(reply, Route):
        # The peer does not know its predecessor yet, so it does not claim its own identifier.
        raise Unreachable(f"{peer} has not finished joining the ring")
    raise Unreachable(describe_unexpected_reply(reply))
