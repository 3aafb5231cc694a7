"""Finds the owner of an identifier, starting from a member or from a single known address.

Lookups are iterative: the caller contacts each member along the route itself. A dead member on the
route therefore costs one timeout and a detour, but does not fail the lookup (Stoica et al., SIGCOMM
2001, section 4.4, leaves this choice to the implementation). Each member responds immediately from
its local state::

    target in (predecessor, member]      the member owns the target, and lists its successors
    target within its successor list     the likely owner, then the members after it,
                                         then the members before it
    otherwise                            the closest known members before the target

**Termination.**
Usually the owner itself responds. An owner that has just died cannot, however, and its successor
does not claim the target until it learns of the death. The caller therefore closes in on the target
from both sides. Among the members discovered so far that have not failed to respond, *before* is
the nearest one before the target, and *after* is the nearest one at or after the target::

     before        target    (dead)     after
    ────●─────────────┼─────────✕──────────●────▶

*after* is the owner if both have responded, and some list *spans* the target and contains a live
member beyond it, because then no other live member lies between the two. Without such a list,
*before* and *after* can be far apart, since the few known members between them, mostly fingers, are
dead. (If half of a 1000-member ring died simultaneously, a quarter of all lookups would return such
a wrong owner.) The search follows three rules:

1. While no list spans the target, query *before*. If it knows no closer live member, query the
   next member before the target, and so on.
2. As soon as a list spans the target, query *after*. If it does not own the target, query *before*.
3. If all known members have been queried, and there are so few that a successor list would cover
   the whole ring, *after* is the owner, because all the others are dead.

The result is a hint, and can be stale by the time it is returned. A lookup always terminates,
because it queries no member twice, and at most ``ASKS_MAX`` members in total.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Sequence

from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import (
    FindSuccessor,
    Ping,
    Pong,
    Rejected,
    Route,
    WrongCluster,
    identifier_bytes,
)
from map_reduce.messages.identifiers import RING_SIZE, Address, Identifier, Member, distance, in_arc

ASKS_MAX = 64
"""Maximum number of members to query in one lookup. A ring of 65536 members needs about eight."""

SMALL_RING_MAX = 16
"""Maximum size of a ring in which every successor list contains all other members."""

LISTED_FAILURES_MAX = 6
"""Maximum number of failed members to list in an error message."""


def lookup(target: Identifier, start: Sequence[Member | Address]) -> Procedure[tuple[Member, ...]]:
    """Return the owner of ``target``, followed by the successors that the last response listed.

    ``start`` contains the members or addresses to query first, in order of preference.

    Raises:
        Unreachable: no owner was found. The message lists the queried members and their responses.
    """
    search = _Search(target, start)
    while (peer := search.next()) is not None:
        try:
            reply = yield Ask(peer, FindSuccessor(identifier_bytes(target)))
        except ClusterError as error:
            search.failed(peer, str(error))
        else:
            if isinstance(reply, Route) and reply.owns:
                return reply.members
            if isinstance(reply, Route):
                search.record_response(peer, reply.members)
            else:
                search.failed(peer, describe_unexpected_reply(reply))
        if (owner := search.find_owner()) is not None:
            if isinstance(owner, Member):
                return (owner, *search.successors_of(owner))
            # Only the address of a seed is known, so ping it to learn its incarnation.
            pong = yield Ask(owner, Ping())
            if isinstance(pong, Pong):
                return (pong.member, *search.successors_of(pong.member))
            search.failed(owner, describe_unexpected_reply(pong))
    raise Unreachable(search.format_error())


def describe_unexpected_reply(reply: object) -> str:
    """Describe an unexpected reply to a lookup request, for use in an error message."""
    if isinstance(reply, Rejected):
        return reply.reason
    if isinstance(reply, WrongCluster):
        return "belongs to another cluster"
    return f"answered {type(reply).__name__} instead of a route"


class _Search:
    """The state of one lookup, which chooses the next peer to query and identifies the owner."""

    def __init__(self, target: Identifier, start: Sequence[Member | Address]) -> None:
        self._target = target
        self._end = Identifier(target - 1)
        # The addresses to query first, in order of preference.
        self._start = [_address(peer) for peer in start]
        self._candidates: dict[Address, Member | None] = {}
        # Candidates that are not known to have failed, sorted by their distance to the target.
        self._alive: list[tuple[int, Address]] = []
        self._answers: dict[Address, tuple[Member, ...]] = {}
        self._failures: dict[Address, str] = {}
        for address in dict.fromkeys(self._start):
            self._add_address(address, None)
        self._add_members(peer for peer in start if isinstance(peer, Member))

    def next(self) -> Member | Address | None:
        """Return the best unqueried peer, or None if there is none or ``ASKS_MAX`` is reached."""
        if len(self._answers) + len(self._failures) >= ASKS_MAX:
            return None
        nearest_first = (address for _, address in self._alive)
        if not self._answers:
            nearest_first = (address for address in self._start if address not in self._failures)
        elif (
            self._is_target_spanned()
            and (after := self._find_address_after_target()) not in self._answers
        ):
            return self._candidates[after] or after
        for address in nearest_first:
            if address not in self._answers:
                return self._candidates[address] or address
        return None

    def record_response(self, peer: Member | Address, members: tuple[Member, ...]) -> None:
        self._answers[_address(peer)] = members
        self._add_members(members)

    def failed(self, peer: Member | Address, why: str) -> None:
        address = _address(peer)
        self._failures[address] = why
        self._alive.remove((self._distance_to_target(address), address))

    def find_owner(self) -> Member | Address | None:
        """Return the target's owner if the responses so far rule out all others, or else None."""
        if not self._answers:
            return None
        after = self._find_address_after_target()
        if after not in self._answers or self._find_address_before_target() not in self._answers:
            return None
        if not self._is_target_spanned() and not self._has_queried_whole_small_ring():
            return None
        return self._candidates[after] or after

    def _has_queried_whole_small_ring(self) -> bool:
        return len(self._answers) == len(self._alive) and len(self._candidates) <= SMALL_RING_MAX

    def _is_target_spanned(self) -> bool:
        """Return whether a node before the target has listed a live member beyond the target."""
        for address, members in self._answers.items():
            for member in members:
                if not in_arc(address.identifier, self._target, member.identifier):
                    # A response that spans the target lists the members beyond the target first.
                    break
                if member.address not in self._failures:
                    return True
        return False

    def successors_of(self, owner: Member) -> tuple[Member, ...]:
        """Return the owner's successors, as reported by the member that precedes the owner."""
        before = self._find_address_before_target()
        others = self._candidates.keys() - self._failures.keys() - {owner.address, before}
        named = [member for member in self._answers.get(before, ()) if member.address in others]
        return tuple(sorted(named, key=lambda m: distance(self._target, m.identifier)))

    def _distance_to_target(self, address: Address) -> int:
        """Return the clockwise distance from an address to the position just before the target.

        The offset of one makes an address exactly at the target count as following it. The address
        with the largest distance is thus the first one at or after the target.
        """
        return (self._end - address.identifier) % RING_SIZE

    def _find_address_after_target(self) -> Address:
        """Return the first live address at or after the target."""
        return self._alive[-1][1]

    def _find_address_before_target(self) -> Address:
        return self._alive[0][1]

    def format_error(self) -> str:
        """Return an error message that lists the queried members and the outcome for each."""
        if not self._candidates:
            return "no owner found: no address is known"
        failures = [format_failure(address, why) for address, why in self._failures.items()]
        failed_text = "; ".join(failures[:LISTED_FAILURES_MAX])
        if len(failures) > LISTED_FAILURES_MAX:
            failed_text += f"; and {len(failures) - LISTED_FAILURES_MAX} more"
        answered = ", ".join(str(address) for address in list(self._answers)[:LISTED_FAILURES_MAX])
        parts = [
            part
            for part in (failed_text, answered and f"no next node is known after: {answered}")
            if part
        ]
        return "no owner found; " + "; ".join(parts)

    def _add_members(self, members: Iterable[Member]) -> None:
        for member in members:
            if member.address not in self._candidates:
                self._add_address(member.address, member)
                continue
            known = self._candidates[member.address]
            if known is None or known.incarnation < member.incarnation:
                self._candidates[member.address] = member

    def _add_address(self, address: Address, member: Member | None) -> None:
        self._candidates[address] = member
        insort(self._alive, (self._distance_to_target(address), address))


def _address(peer: Member | Address) -> Address:
    return peer.address if isinstance(peer, Member) else peer


def format_failure(peer: Member | Address, why: str) -> str:
    """Return the reason for a failure, prefixed with the peer's name unless it already is."""
    return why if why.startswith((f"{peer} ", f"{peer}: ")) else f"{peer}: {why}"
