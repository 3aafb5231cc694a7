"""List the members of a ring in ring order, by following successor lists.

The survey goes round by whole lists: it asks a member for its successors, then the last of them,
until a list comes back to the start. In a ring no larger than the lists, that is two requests.
The result can be out of date when it arrives: it can name a member that has just died and miss
one that has just joined.
"""

from __future__ import annotations

from collections.abc import Sequence

from map_reduce.dht.ring.lookup import describe_refusal, format_failure
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import FindSuccessor, Route, identifier_bytes
from map_reduce.messages.identifiers import Address, Member, between, distance

SURVEY_ASKS_MAX = 10_000
"""Members asked in one survey."""


def survey(start: Sequence[Member | Address]) -> Procedure[tuple[Member, ...]]:
    """The members of the ring that one of ``start`` is in, clockwise from it.

    Raises:
        Unreachable: none of ``start`` answers as a member; the text names each with its answer.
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
    ahead = _select_ahead(first, first, rest)
    asks = 0
    while ahead and asks < SURVEY_ASKS_MAX:
        known.update((member.address, member) for member in ahead)
        if any(member.address == first.address for member in rest):
            break  # the list came round
        for peer in reversed(ahead):
            asks += 1
            try:
                _, *rest = yield from _ask_successors(peer)
            except ClusterError:
                continue
            at = peer
            break
        else:
            break  # no member ahead answers: the known ones are the result
        ahead = _select_ahead(first, at, rest)
    here = first.identifier
    return tuple(sorted(known.values(), key=lambda m: distance(here, m.identifier)))


def _select_ahead(first: Member, at: Member, members: Sequence[Member]) -> list[Member]:
    """The ``members`` that lie on the way from ``at`` to ``first``, nearest first."""
    ahead = [m for m in members if between(at.identifier, m.identifier, first.identifier)]
    return sorted(ahead, key=lambda m: distance(at.identifier, m.identifier))


def successors_request(peer: Member | Address) -> Ask:
    """Every member owns its own identifier, so it answers the lookup of that identifier itself,
    even while it is busy."""
    address = peer.address if isinstance(peer, Member) else peer
    return Ask(peer, FindSuccessor(identifier_bytes(address.identifier)))


def _ask_successors(peer: Member | Address) -> Procedure[tuple[Member, ...]]:
    """The peer and its successors."""
    reply = yield successors_request(peer)
    if isinstance(reply, Route) and reply.owns:
        return reply.members
    if isinstance(reply, Route):
        # Its predecessor is not known yet, so it does not claim its own identifier.
        raise Unreachable(f"{peer} has not finished joining the ring")
    raise Unreachable(describe_refusal(reply))
