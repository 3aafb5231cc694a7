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

**Placement** chooses the owners of many blocks so that all nodes have about the same load.

Consistent hashing alone is uneven: of n nodes, one owns about log n times its share of the ring.
The Chord paper solves this with virtual nodes (SIGCOMM 2001, section 6.2). But a client that stores
the blocks of a job lists their names anyway, so each block can get the best of several names. With
d names, the fullest of n nodes has log log n / log d above its share (Azar, Broder, Karlin and
Upfal, "Balanced allocations", 1994; for rings: Byers, Considine and Mitzenmacher, "Simple load
balancing for distributed hash tables", 2003). Readers need not know of it.

The load that is balanced is what the *owners* own. Readers ask them first, and they do the repairs.
The copies of a block go to the nodes behind its owner, so this also balances what all nodes hold.
(Balancing what they hold would leave some nodes owning several times their share.)

The known members and loads can be out of date, and other clients place blocks at the same time.
That costs some balance and nothing else, because a block is always where its name says.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from map_reduce.errors import ClusterError, Refused, Unreachable
from map_reduce.messages import (
    Busy,
    FindSuccessor,
    GetNeighbours,
    Neighbours,
    No,
    Ping,
    Pong,
    Route,
    WrongCluster,
    identifier_bytes,
)
from map_reduce.messages.identifiers import (
    RING_SIZE,
    Address,
    Identifier,
    Member,
    between,
    distance,
    identifier_of,
    in_arc,
)
from map_reduce.transport import Ask, Procedure

ASKS_MAX = 64
"""Members asked in one lookup. A ring of 65536 needs about eight."""

SMALL_RING_MAX = 16
"""Largest ring in which every member's list names all others."""

NAMED_MAX = 6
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
                search.failed(peer, _told(reply))
        if (owner := search.squeezed()) is not None:
            if isinstance(owner, Member):
                return (owner, *search.behind(owner))
            pong = yield Ask(owner, Ping())  # of a seed, only the address is known
            if isinstance(pong, Pong):
                return (pong.member, *search.behind(pong.member))
            search.failed(owner, _told(pong))
    raise Unreachable(search.report())


def _told(reply: object) -> str:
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
        self._named: dict[Address, Member | None] = {}
        self._alive: list[tuple[int, Address]] = []  # not known to have failed, nearest first
        self._answers: dict[Address, tuple[Member, ...]] = {}
        self._failures: dict[Address, str] = {}
        for address in dict.fromkeys(self._start):
            self._note(address, None)
        self._name(peer for peer in start if isinstance(peer, Member))

    def next(self) -> Member | Address | None:
        """The best peer not yet asked; None if all were asked, or ``ASKS_MAX``."""
        if len(self._answers) + len(self._failures) >= ASKS_MAX:
            return None
        nearest_first = (address for _, address in self._alive)
        if not self._answers:
            nearest_first = (address for address in self._start if address not in self._failures)
        elif self._spanned() and (after := self._after()) not in self._answers:
            return self._named[after] or after
        for address in nearest_first:
            if address not in self._answers:
                return self._named[address] or address
        return None

    def answered(self, peer: Member | Address, members: tuple[Member, ...]) -> None:
        self._answers[_address(peer)] = members
        self._name(members)

    def failed(self, peer: Member | Address, why: str) -> None:
        address = _address(peer)
        self._failures[address] = why
        self._alive.remove((self._away(address), address))

    def squeezed(self) -> Member | Address | None:
        """The owner, if no other member can own the target."""
        if not self._answers:
            return None
        after = self._after()
        if after not in self._answers or self._before() not in self._answers:
            return None
        if not self._spanned() and not self._is_all_of_a_small_ring():
            return None
        return self._named[after] or after

    def _is_all_of_a_small_ring(self) -> bool:
        return len(self._answers) == len(self._alive) and len(self._named) <= SMALL_RING_MAX

    def _spanned(self) -> bool:
        """Whether a list that reaches over the target names a live member behind it."""
        for address, members in self._answers.items():
            for member in members:
                if not in_arc(address.identifier, self._target, member.identifier):
                    break  # a list that reaches over the target begins with the members behind it
                if member.address not in self._failures:
                    return True
        return False

    def behind(self, owner: Member) -> tuple[Member, ...]:
        """The successors of the owner, as the member before it named them."""
        before = self._before()
        others = self._named.keys() - self._failures.keys() - {owner.address, before}
        named = [member for member in self._answers.get(before, ()) if member.address in others]
        return tuple(sorted(named, key=lambda m: distance(self._target, m.identifier)))

    def _away(self, address: Address) -> int:
        """Distance from the address to the target. An address at the target counts as behind it,
        hence the - 1; the farthest one is the nearest behind."""
        return (self._end - address.identifier) % RING_SIZE

    def _after(self) -> Address:
        """The nearest address at or behind the target."""
        return self._alive[-1][1]

    def _before(self) -> Address:
        return self._alive[0][1]

    def report(self) -> str:
        """Text for an error message: the members asked, and the outcomes."""
        if not self._named:
            return "no owner found: no address is known"
        failures = [_with_name(address, why) for address, why in self._failures.items()]
        told = "; ".join(failures[:NAMED_MAX])
        if len(failures) > NAMED_MAX:
            told += f"; and {len(failures) - NAMED_MAX} more"
        answered = ", ".join(str(address) for address in list(self._answers)[:NAMED_MAX])
        parts = [
            part for part in (told, answered and f"no next node is known after: {answered}") if part
        ]
        return "no owner found; " + "; ".join(parts)

    def _name(self, members: Iterable[Member]) -> None:
        for member in members:
            if member.address not in self._named:
                self._note(member.address, member)
                continue
            known = self._named[member.address]
            if known is None or known.incarnation < member.incarnation:
                self._named[member.address] = member

    def _note(self, address: Address, member: Member | None) -> None:
        self._named[address] = member
        insort(self._alive, (self._away(address), address))


def _address(peer: Member | Address) -> Address:
    return peer.address if isinstance(peer, Member) else peer


def _with_name(peer: Member | Address, why: str) -> str:
    """The reason of a failure, beginning with the name of the peer."""
    return why if why.startswith(f"{peer} ") else f"{peer}: {why}"


# ----------------------------------------------------------------------
# Every member of a ring, in ring order, as far as successor lists name them.
#
# The survey goes round by whole lists: it asks a member for its successors, then the last of them,
# until a list comes back to the start. In a ring no larger than the lists, that is two requests.
# The result can be out of date when it arrives: it can name a member that has just died and miss
# one that has just joined.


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
            found = yield from _list_of(peer)
        except ClusterError as error:
            failures.append(_with_name(peer, str(error)))
            continue
        return (yield from _go_round(found))
    raise Unreachable(
        "no member of a ring answers; " + "; ".join(failures or ["no address is known"])
    )


def _go_round(first_list: tuple[Member, ...]) -> Procedure[tuple[Member, ...]]:
    first, *rest = first_list
    known: dict[Address, Member] = {first.address: first}
    at = first
    ahead = _ordered(first, first, rest)
    asks = 0
    while ahead and asks < SURVEY_ASKS_MAX:
        known.update((member.address, member) for member in ahead)
        if any(member.address == first.address for member in rest):
            break  # the list came round
        for peer in reversed(ahead):
            asks += 1
            try:
                _, *rest = yield from _list_of(peer)
            except ClusterError:
                continue
            at = peer
            break
        else:
            break  # no member ahead answers: the known ones are the result
        ahead = _ordered(first, at, rest)
    here = first.identifier
    return tuple(sorted(known.values(), key=lambda m: distance(here, m.identifier)))


def _ordered(first: Member, at: Member, members: Sequence[Member]) -> list[Member]:
    """The ``members`` that lie on the way from ``at`` to ``first``, nearest first."""
    ahead = [m for m in members if between(at.identifier, m.identifier, first.identifier)]
    return sorted(ahead, key=lambda m: distance(at.identifier, m.identifier))


def _list_of(peer: Member | Address) -> Procedure[tuple[Member, ...]]:
    """The peer and its successors. Every member owns its own identifier, so it answers the lookup
    of that identifier itself, even while it is busy."""
    address = peer.address if isinstance(peer, Member) else peer
    reply = yield Ask(peer, FindSuccessor(identifier_bytes(address.identifier)))
    if isinstance(reply, Route) and reply.owns:
        return reply.members
    if isinstance(reply, Route):
        # Its predecessor is not known yet, so it does not claim its own identifier.
        raise Unreachable(f"{peer} has not finished joining the ring")
    raise Unreachable(_told(reply))


# ----------------------------------------------------------------------
# Finding a joiner's place: the first half of JOIN (Zave, correctChord.als, ``Join``).
#
# A joiner j looks for the member p with p < j < p's successor. It asks the ring for the owner of
# its own identifier, asks that owner for its predecessor, and follows successors from there::
#
#       p ────────── j ────────── p's successor
#       ●────────────○────────────●────▶        j takes p's list, and p for its predecessor
#
# The joiner uses only p's own answer. That list can still name an earlier incarnation of the joiner
# at the joiner's own place. It is dead, since the joiner has its address now, and is left out.


STEPS_MAX = 64
"""Members asked on the way to the place."""

BUSY_MAX = 20
"""How often one member may answer "busy" before the joiner gives up for now."""


class Gap(NamedTuple):
    """The place of a joiner: between this member and its first successor."""

    predecessor: Member
    successors: tuple[Member, ...]  # as the predecessor has them; (predecessor,) if it is alone


def find_place(me: Member, seeds: Sequence[Address]) -> Procedure[Gap]:
    """The member before ``me``, and its successors.

    Raises:
        Unreachable: no seed leads to a member of the ring; the text names the seeds with their
            answers.
        Refused: the ring is busy or changing at that place. Trying again later can help.
    """
    owner = (yield from lookup(me.identifier, seeds))[0]
    at = yield from _neighbours_of(owner)
    before = at.predecessor
    if before is not None and before.address not in (me.address, owner.address):
        try:
            at = yield from _neighbours_of(before)
        except Unreachable:  # go round from the owner again, since its first answer is old
            at = yield from _neighbours_of(owner)
    for _ in range(STEPS_MAX):
        successors = tuple(s for s in at.successors if s.address != me.address)
        head = successors[0] if successors else at.member
        if between(at.member.identifier, me.identifier, head.identifier):
            return Gap(at.member, successors or (at.member,))
        at = yield from _neighbours_of(head)
    raise Refused(
        f"{me} found no place in the ring within {STEPS_MAX} steps, last at {at.member}; "
        "the ring is changing, try again in a few seconds"
    )


def _neighbours_of(peer: Member) -> Procedure[Neighbours]:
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
            raise Refused(f"{peer} refused to name its neighbours: {reply}")
    raise Refused(f"{peer}, the node to join, is busy; try again in a few seconds")


# ------------------------------------------------------------------ placement


CHOICES = 4
"""Possible names of a block. Each costs one SHA-1 and no message. Over 200 nodes the fullest has
1.5 times its share with two, 1.2 with four, 1.1 with eight, and 5 with one."""


class Placement:
    """Chooses names for blocks and counts the load of each owner.

    Args:
        members: known members of the ring, in any order. If there are none, every block gets its
            first name.
        loads: what members already own, in bytes or any other unit; a missing member owns nothing.
    """

    def __init__(
        self, members: Iterable[Member], loads: Mapping[Member, float] | None = None
    ) -> None:
        self._ring = sorted(members, key=lambda member: member.identifier)
        self._places: list[Identifier] = [member.identifier for member in self._ring]
        known = loads or {}
        self.loads: dict[Member, float] = {member: known.get(member, 0) for member in self._ring}

    def owner(self, name: str) -> Member:
        """The owner of a block with this name, if the ring has exactly these members."""
        at = bisect_left(self._places, identifier_of(name))
        return self._ring[at % len(self._ring)]

    def choose(self, names: Sequence[str], size: float) -> str:
        """The one of d ``names`` whose owner has the least load. ``size`` is added to that load.

        placement = Placement(members)
        for key in range(1_000_000):
            placement.choose([f"{key}~{choice}" for choice in range(d)], 1)
        placement.loads  # keys by owner
        """
        if not self._ring:
            return names[0]
        owners = [self.owner(name) for name in names]
        chosen = min(range(len(names)), key=lambda number: self.loads[owners[number]])
        self.loads[owners[chosen]] += size
        return names[chosen]


# ----------------------------------------------------------------------
# Which members hold the copies.
#
# The replica group of a key is its owner and the next distinct successors (Dabek et al., CFS, SOSP
# 2001, section 4.1), or all members if the ring is smaller than the group. It says where to *put*
# and where to *look* for copies. It is no quorum of a mutable record, because one change of the
# ring makes two groups whose majorities need not overlap.


def replica_group(route: Sequence[Member], replicas: int) -> tuple[Member, ...]:
    """The first ``replicas`` distinct nodes of a lookup's answer, the owner first."""
    group = {member.address: member for member in reversed(route)}
    distinct = [member for member in route if group[member.address] is member]
    return tuple(distinct[:replicas])


def majority(members: int) -> int:
    """The smallest number of members that is more than half."""
    return members // 2 + 1
