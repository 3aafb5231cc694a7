"""Find the owner of an identifier, from a member or from a client that knows one address.

The asker goes from member to member itself. So a dead member on the way costs one timeout and a
detour, never the lookup (Stoica et al., SIGCOMM 2001, section 4.4 leaves that to the
implementation). A member answers at once from what it knows::

    target in (predecessor, member]      the member owns it, and names its successors
    target within its successor list     the likely owner, then the members after it,
                                         then those before it
    else                                 the closest known members before it

**When the lookup ends.**
Usually the owner itself answers. But an owner that has just died cannot, and its successor does not
claim the target until it knows of the death. So the asker closes in on the target from both sides.
Of all members named so far, without those that did not answer, *before* is the nearest one before
the target and *after* is the nearest one at or behind it::

     before        target    (dead)     after
    ────●─────────────┼─────────✕──────────●────▶

*after* is the owner if both have answered and a list that reaches *over* the target names a live
member behind it: then no other live member is between them. Without such a list, *before* and
*after* can be far apart, because the few members named between them, mostly fingers, are dead. (If
half of a ring of 1000 dies at once, a quarter of all lookups would end at such a wrong owner.) So:

1. While no list reaches over the target, ask *before*. If it names no nearer live member, ask the
   next one before the target, and so on.
2. As soon as a list does, ask *after*, and if it does not own the target itself, *before*.
3. If all named members have been asked, and they are so few that lists name whole rings of that
   size, *after* is the owner: all others are dead.

The answer is a hint and can be out of date when it arrives. No member is asked twice and at most
``ASKS_MAX`` are asked, so a lookup ends.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Sequence

from map_reduce.dht.transport import Ask, Procedure
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import FindSuccessor, No, Ping, Pong, Route, WrongCluster, identifier_bytes
from map_reduce.messages.identifiers import RING_SIZE, Address, Identifier, Member, distance, in_arc

ASKS_MAX = 64
"""Members asked in one lookup. A ring of 65536 needs about eight."""

SMALL_RING_MAX = 16
"""Largest ring in which every member's list names all others."""

LISTED_FAILURES_MAX = 6
"""Failed members that an error message lists, at most."""


def lookup(target: Identifier, start: Sequence[Member | Address]) -> Procedure[tuple[Member, ...]]:
    """The owner of ``target``, then its successors as far as the last answer named them.

    ``start`` are the members or addresses to ask first, best first.

    Raises:
        Unreachable: no owner was found; the text names the members asked and their answers.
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
                search.answered(peer, reply.members)
            else:
                search.failed(peer, describe_refusal(reply))
        if (owner := search.find_owner()) is not None:
            if isinstance(owner, Member):
                return (owner, *search.successors_of(owner))
            pong = yield Ask(owner, Ping())  # of a seed, only the address is known
            if isinstance(pong, Pong):
                return (pong.member, *search.successors_of(pong.member))
            search.failed(owner, describe_refusal(pong))
    raise Unreachable(search.format_error())


def describe_refusal(reply: object) -> str:
    """Return the text for a reply that should have been a route."""
    if isinstance(reply, No):
        return reply.reason
    if isinstance(reply, WrongCluster):
        return "belongs to another cluster"
    return f"answered {type(reply).__name__} instead of a route"


class _Search:
    """Chooses the next peer to ask, and decides whether the owner is found."""

    def __init__(self, target: Identifier, start: Sequence[Member | Address]) -> None:
        self._target = target
        self._end = Identifier(target - 1)
        self._start = [_address(peer) for peer in start]  # best first
        self._candidates: dict[Address, Member | None] = {}
        self._alive: list[tuple[int, Address]] = []  # not known to have failed, nearest first
        self._answers: dict[Address, tuple[Member, ...]] = {}
        self._failures: dict[Address, str] = {}
        for address in dict.fromkeys(self._start):
            self._add_address(address, None)
        self._add_members(peer for peer in start if isinstance(peer, Member))

    def next(self) -> Member | Address | None:
        """The best peer not yet asked; None if all were asked, or ``ASKS_MAX``."""
        if len(self._answers) + len(self._failures) >= ASKS_MAX:
            return None
        nearest_first = (address for _, address in self._alive)
        if not self._answers:
            nearest_first = (address for address in self._start if address not in self._failures)
        elif self._is_target_spanned() and (after := self._after()) not in self._answers:
            return self._candidates[after] or after
        for address in nearest_first:
            if address not in self._answers:
                return self._candidates[address] or address
        return None

    def answered(self, peer: Member | Address, members: tuple[Member, ...]) -> None:
        self._answers[_address(peer)] = members
        self._add_members(members)

    def failed(self, peer: Member | Address, why: str) -> None:
        address = _address(peer)
        self._failures[address] = why
        self._alive.remove((self._distance_to_target(address), address))

    def find_owner(self) -> Member | Address | None:
        """The owner, if no other member can own the target."""
        if not self._answers:
            return None
        after = self._after()
        if after not in self._answers or self._before() not in self._answers:
            return None
        if not self._is_target_spanned() and not self._is_all_of_a_small_ring():
            return None
        return self._candidates[after] or after

    def _is_all_of_a_small_ring(self) -> bool:
        return len(self._answers) == len(self._alive) and len(self._candidates) <= SMALL_RING_MAX

    def _is_target_spanned(self) -> bool:
        """Whether a list that reaches over the target names a live member behind it."""
        for address, members in self._answers.items():
            for member in members:
                if not in_arc(address.identifier, self._target, member.identifier):
                    break  # a list that reaches over the target begins with the members behind it
                if member.address not in self._failures:
                    return True
        return False

    def successors_of(self, owner: Member) -> tuple[Member, ...]:
        """The successors of the owner, as the member before it named them."""
        before = self._before()
        others = self._candidates.keys() - self._failures.keys() - {owner.address, before}
        named = [member for member in self._answers.get(before, ()) if member.address in others]
        return tuple(sorted(named, key=lambda m: distance(self._target, m.identifier)))

    def _distance_to_target(self, address: Address) -> int:
        """Distance from the address to the target. An address at the target counts as behind it,
        hence the - 1; the farthest one is the nearest behind."""
        return (self._end - address.identifier) % RING_SIZE

    def _after(self) -> Address:
        """The nearest address at or behind the target."""
        return self._alive[-1][1]

    def _before(self) -> Address:
        return self._alive[0][1]

    def format_error(self) -> str:
        """Text for an error message: the members asked, and the outcomes."""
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
    """The reason of a failure, beginning with the name of the peer."""
    return why if why.startswith((f"{peer} ", f"{peer}: ")) else f"{peer}: {why}"
