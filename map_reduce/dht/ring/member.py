"""The Chord protocol of one member of the ring.

Handlers (:class:`RingState`) answer at once from local state: they never wait and never ask other
members. :class:`RingMember` has the member's own actions.

Chord as first published can lose its ring (Zave, "Reasoning about identifier spaces: how to make
Chord correct", arXiv 1610.01140). This is Zave's corrected protocol, with its own names:

- **join**: find the place, take the predecessor's list (``join.py``);
- **stabilize**: ask the successor for its predecessor and list, and take over the list. If that
  predecessor is nearer, ask it too and make it the successor (**adopt**). Notify the successor,
  unless it has just named this member as its predecessor;
- **rectify** (on notify): make the notifier the predecessor if it is nearer than the current one,
  or if the current one is dead;
- **fail**: drop a dead successor from the head of the list.

Four rules keep the ring whole; without any one of them, the simulator finds a failure:

1. a list is truncated before its owner, never padded (``successors.py``);
2. a member is adopted only if it just answered itself, as the incarnation that was asked;
3. one operation at a time changes the list; while it runs, GetNeighbours is answered with ``Busy``,
   because an unfinished list must not be copied;
4. only dead members are dropped (``failure_detector.py``), and only from the head.

Real clusters begin with one node and sometimes judge wrongly, so this differs from Zave's protocol:

- a ring begins with **one** member, by :meth:`RingMember.create`, which only an operator starts;
- **candidate injection**: before stabilize asks the successor, it asks the nearest known member
  between itself and the successor, and adopts it if it answers. So every member that was dropped by
  mistake comes back, and two rings that learn of each other (:meth:`RingMember.reunite`) become
  one;
- rectify does not ping, because handlers never wait. Instead, :meth:`RingMember.probe` pings a
  silent predecessor; the notifier repeats itself every round and is accepted once that one is dead.

The life of one incarnation::

    OUTSIDE ──create, join──▶ MEMBER ──leave──▶ LEFT

**If the whole list is dead**, the member asks all other members that it knows and adopts the
nearest that answers; the members that this skips come back as candidates. If none answers, it is
*cut off*: it cannot know whether the others or the network failed, so it starts no new ring. It
serves nothing, keeps its last successor and continues to ask; the first answer restores its place.
One exception keeps small rings usable. If all but at most one member of the last ring that it knew
*whole* have certainly ended (they left or were restarted), it continues alone. If that one member
lives after all, :meth:`RingMember.reunite` merges the two rings. So either of two nodes continues
without the other.

**Failure detection.** One round of :meth:`PeerMaintenance.probe`, besides stabilize's requests to
the successor::

    ping      the predecessor, if it has been silent since the last round; suspects of other
              members; while the successor is suspected, the next ones of the list, so that all
              deaths of a mass failure are found together
    gossip    with one member of the view in turn, with more while there is fresh news (``view.py``)
    inquire   ask the members behind each suspect when they last heard from it
              (``failure_detector.py``)

All members ask the same witnesses about one suspect. So only a few ping it, and they soon have
evidence. They are asked as long as the suspicion lasts.

A member is *quiet* while it has no news and no suspects, and the last views that it compared were
equal. It then gossips only every ``QUIET_ROUNDS`` rounds, and only with its nearest successors. So
in an idle ring of any size, a round is one request and a member needs only a few connections.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Sequence
from enum import Enum
from heapq import nsmallest
from itertools import islice

from map_reduce.dht.ring.failure_detector import FailureDetector
from map_reduce.dht.ring.fingers import FingerTable
from map_reduce.dht.ring.join import find_join_position
from map_reduce.dht.ring.known_peers import Acquaintances
from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.ring.successors import covers_whole_ring, truncate_successors
from map_reduce.dht.ring.view import MEMBERS_MAX
from map_reduce.dht.transport import Ask, Procedure, T, translated
from map_reduce.errors import ClusterError, NotListening
from map_reduce.messages import (
    Account,
    Accounts,
    Busy,
    Done,
    FindSuccessor,
    GetNeighbours,
    GetPlace,
    Gossip,
    Gossiped,
    HeardOf,
    Leaving,
    Message,
    Neighbours,
    No,
    Notify,
    Ping,
    Place,
    Pong,
    Route,
    Sighting,
)
from map_reduce.messages.identifiers import (
    RING_SIZE,
    Address,
    Identifier,
    Member,
    between,
    distance,
    in_arc,
)
from map_reduce.messages.timeouts import DEAD_AFTER_S, PAUSE_S_MIN, SILENT_AFTER_S

ASKED_ABOUT_MAX = 8
"""Suspects of other members that this member remembers to ping."""

NAMED_MAX = 16
"""Members on each side of a target that a route names."""

DENSITY_SAMPLE = 16
"""Nearest members whose density gives the estimated size of the ring."""

DENSITY_ERROR_MAX = 4
"""Largest factor by which that estimate can be wrong."""

CLOSEST_MAX = 16
"""Members in a route that leads on: as many as a list has. With four, if half of the ring is dead,
one lookup in thirty finds no path."""

PROBES_MAX = 3
"""Successors that one round pings, at most; the same for suspects of others."""

PARTNERS_MAX = 3
"""Members that one round gossips with while there is fresh news."""

QUIET_ROUNDS = 8
"""Rounds between two exchanges of a quiet member."""

QUIET_PARTNERS = 4
"""Successors with which a quiet member gossips in turn. By default these hold the copies of its
blocks, and each is asked often enough to keep its connection open."""

WITNESSES = 3
"""Members that one round asks about one suspect (SWIM's k)."""

SUSPECTS_MAX = 8
"""Suspects that one round asks about."""

INQUIRIES_MAX = 6
"""Members that one round asks about suspects, in total."""

_NAMES_ITSELF = (Pong, Neighbours)
"""Answers that name the member that gave them."""

LAST_RESORTS_MAX = 64
"""Members that are asked if the whole list is dead."""

REUNITE_S_MIN, REUNITE_S_MAX = 1.0, 30.0
"""Between two looks for another ring. Nodes that start together can begin several rings, so the
first looks follow one another quickly."""

REUNITE_GROWTH = 1.5


class MemberStatus(Enum):
    """The stage of life of an incarnation."""

    OUTSIDE = "outside"
    MEMBER = "member"
    LEFT = "left"


class RingState:
    """One incarnation's knowledge of the ring, and its answers to requests.

    :class:`RingMember` documents the arguments.
    """

    def __init__(
        self,
        me: Member,
        *,
        now_s: Callable[[], float],
        successors_max: int = 16,
        dead_after_s: float = DEAD_AFTER_S,
        silence_s: float = SILENT_AFTER_S,
        pause_s_max: float = PAUSE_S_MIN,
        view_max: int = MEMBERS_MAX,
        detector: FailureDetector | None = None,
    ) -> None:
        self.me = me
        self._now_s = now_s
        self.standing = MemberStatus.OUTSIDE
        self.predecessor: Member | None = None
        self.successors: tuple[Member, ...] = ()
        self.cut_off = False
        self._whole_ring: tuple[Member, ...] = ()  # the other members, if the last list named all
        self.fingers = FingerTable(me)
        self.acquaintances = Acquaintances(me, view_max)
        self.detector = detector or FailureDetector(
            now_s,
            dead_after_s=dead_after_s,
            silence_s=silence_s,
            pause_s_max=pause_s_max,
            others=self.acquaintances.view,
        )
        self._asked_about: dict[Member, None] = {}  # suspects of other members, to be pinged
        self._successors_max = successors_max
        self._stabilizing = False
        self._failed_this_round: set[Member] = set()
        self._views_differ = True  # whether the last exchange of gossip found a difference
        self.on_death: Callable[[Member], None] = lambda member: None
        """Called when the detector has declared a member dead."""

    @property
    def joined(self) -> bool:
        """Whether this member is in the ring, or was until it was cut off."""
        return self.standing is MemberStatus.MEMBER

    @property
    def serves(self) -> bool:
        """Whether this member can answer for the ring and for its keys."""
        return self.joined and not self.cut_off

    @property
    def successor(self) -> Member:
        """The first of the list; this member itself if it is alone. Only for joined members."""
        return self.successors[0]

    @property
    def alone(self) -> bool:
        return len(self.successors) == 1 and self.successors[0] == self.me

    def owns(self, identifier: Identifier) -> bool:
        """Whether the identifier lies in (predecessor, me]; False if the predecessor is unknown."""
        if not self.serves or self.predecessor is None:
            return False
        return in_arc(self.predecessor.identifier, identifier, self.me.identifier)

    @property
    def _view_is_complete(self) -> bool:
        """Whether the view holds the whole ring, estimated from the density of the nearest members,
        or is full. A view that is still filling has gaps."""
        living = self.acquaintances.view()
        if self.acquaintances.members.is_full or not living:
            return True
        near = living[:DENSITY_SAMPLE]
        reach = distance(self.me.identifier, near[-1].identifier)
        return DENSITY_ERROR_MAX * reach * len(living) >= len(near) * RING_SIZE

    def believed_dead(self, member: Member) -> bool:
        return self.detector.dead(member)

    def suspects(self, member: Member) -> bool:
        return self.detector.suspects(member)

    def members(self) -> tuple[Member, ...] | None:
        """All known members of the ring, this one first and then clockwise; None if the ring can be
        larger than the view, or if this member is cut off."""
        if not self.serves or self.acquaintances.members.is_full:
            return None
        others = {*self.acquaintances.view(), *self.successors} - {self.me}
        others = {member for member in others if not self.believed_dead(member)}
        here = self.me.identifier
        return (self.me, *sorted(others, key=lambda m: distance(here, m.identifier)))

    def contacts(self) -> tuple[Address, ...]:
        """Addresses through which a later incarnation can join."""
        known = [member.address for member in (*self.successors, *self.acquaintances.view())]
        return tuple(dict.fromkeys([*known, *self.acquaintances.remembered()]))

    def heard_from(self, member: Member) -> None:
        """Note a request or reply of any kind from this incarnation of the member."""
        if member == self.me:
            return  # this member's own answers say nothing about others
        self.detector.note_alive(member)
        if self.acquaintances.members.is_gone(member) and not self.detector.ended(member):
            self.acquaintances.members.note_alive(member, self._now_s())

    def failed(self, member: Member, error: Exception | None = None) -> None:
        self._failed_this_round.add(member)
        self.detector.failed(member, refused=isinstance(error, NotListening))
        if self.believed_dead(member):
            self._mark_gone(member)

    def _mark_gone(self, member: Member) -> None:
        """Record in the view that the member is dead or has left."""
        since_s = self.detector.silent_since_s(member)
        self.acquaintances.members.gone(
            member,
            self._now_s() if since_s is None else since_s,
            left=self.detector.ended(member),
        )
        self.fingers.forget(member)

    def _merge(self, sightings: Collection[Sighting], *, news: bool) -> None:
        """Take over sightings, except that a member lives if this one knows that it has ended. A
        member whose death is refuted gets its full patience again."""
        ended = self.detector.ended
        believed = [
            sighting for sighting in sightings if sighting.gone or not ended(sighting.member)
        ]
        if len(believed) < len(sightings):
            for sighting in sightings:
                if not sighting.gone and ended(sighting.member):
                    self._mark_gone(sighting.member)
        for member in self.acquaintances.members.merge(
            believed, self._now_s(), self.detector.heard_s, news=news
        ):
            if member == self.me:
                self.detector.note_own_fault()
            else:
                self.detector.refuted(member)

    def handle(self, message: Message, sender: Member | None = None) -> Message | None:
        """The immediate answer to a message of the ring; None for any other message."""
        match message:
            case GetNeighbours():
                return Busy() if self._stabilizing else self._neighbours()
            case Ping():
                return Pong(self.me)
            case Gossip():
                return self._answer_gossip(message, sender)
            case Notify(member):
                return self._rectify(member)
            case FindSuccessor(target):
                return self._refusal() or self._route(Identifier(int.from_bytes(target, "big")))
            case HeardOf(members):
                return self._answer_inquiry(members)
            case Leaving():
                return self._handle_leaving(message)
            case GetPlace():
                return self._place()
            case _:
                return None

    def _neighbours(self) -> Neighbours:
        if not self.joined:
            return Neighbours(self.me, None, ())
        return Neighbours(self.me, self.predecessor, self.successors)

    def _place(self) -> Place:
        """All that this member knows of the ring, for an outside observer, even during a change."""
        known = [*self.successors, *self.acquaintances.view()]
        known += [self.predecessor] if self.predecessor is not None else []
        others = [member for member in dict.fromkeys(known) if member != self.me]
        return Place(
            self.me,
            self.standing.value,
            self.cut_off,
            self.predecessor,
            self.successors,
            suspects=tuple(m for m in others if self.suspects(m)),
            dead=tuple(m for m in others if self.believed_dead(m)),
            contacts=self.contacts(),
        )

    def _refusal(self) -> No | None:
        """The reason why this member does not serve, or None if it does."""
        if not self.joined:
            ever = "yet" if self.standing is MemberStatus.OUTSIDE else "any more"
            return No(f"{self.me} is not in the ring {ever}")
        return No(self.why_cut_off) if self.cut_off else None

    @property
    def why_cut_off(self) -> str:
        """What people should know and do if this member is cut off; otherwise ""."""
        if not self.cut_off:
            return ""
        others = [str(member) for member in self._whole_ring or self.successors]
        return (
            f"{self.me} is cut off: no other node of its ring answers, and it serves nothing until "
            f"one does. Start {' and '.join(others)} again; if they are permanently lost, restart "
            f"{self.me}"
        )

    def _rectify(self, notifier: Member) -> Message:
        """Zave's ``Rectify``; :meth:`probe` has done the ping already."""
        if not self.joined:
            return self._refusal() or Done()
        self.heard_from(notifier)
        if self.believed_dead(notifier):
            return No(f"{notifier} has left the ring, or has since restarted")
        if notifier.address == self.me.address:
            return No(f"{self.me} is another incarnation of the notifier")
        self.acquaintances.learn([notifier])
        if (
            self.predecessor is None
            or between(self.predecessor.identifier, notifier.identifier, self.me.identifier)
            or self.believed_dead(self.predecessor)
        ):
            self.predecessor = notifier
        return Done()

    def _handle_leaving(self, message: Leaving) -> Message:
        """Treat the leaving member as dead; stabilize then drops it."""
        self.detector.left(message.member)
        self._mark_gone(message.member)
        named = (*message.successors, *([message.predecessor] if message.predecessor else []))
        self._learn(named)
        return Done()

    def _answer_inquiry(self, members: Iterable[Member]) -> Accounts:
        """What this member itself has heard from ``members``. It will ping them, too, unless it is
        in no ring: then it can report only its own earlier incarnations."""
        accounts = []
        for member in members:
            if member.address == self.me.address:
                earlier = member.incarnation < self.me.incarnation
                ago_s = 0.0 if member == self.me else None
                accounts.append(Account(member, ago_s, failing=False, refused=False, ended=earlier))
                continue
            if not self.joined:
                continue
            accounts.append(self.detector.account(member))
            if len(self._asked_about) < ASKED_ABOUT_MAX:
                self._asked_about[member] = None
        return Accounts(tuple(accounts))

    def _answer_gossip(self, message: Gossip, asker: Member | None) -> Gossiped:
        """Take over the asker's news, and return what the asker does not know. See ``view.py``."""
        now_s = self._now_s()
        members = self.acquaintances.members
        rest = members.differing(message.digests, asker, now_s)
        self._views_differ = self._views_differ or bool(rest)
        self._merge(message.news, news=True)
        return Gossiped(members.news(now_s), rest)

    def _route(self, target: Identifier) -> Route:
        """One step of a lookup (``lookup.py``): the likely owner, and members after and before it.

        The next member to ask is never a suspect, but a suspect is named if it can be the owner: a
        wrongly suspected member must not lose its keys to the next one.
        """
        listed = [m for m in self.detector.living(self.successors) if m != self.me]
        here = self.me.identifier
        if self.owns(target):
            view = self.acquaintances.view()
            if len(listed) < min(self._successors_max, len(view)):
                # The list grows only when the successor answers, and that can be frozen.
                near = self.detector.living(view[: self._successors_max])
                listed = sorted({*listed, *near}, key=lambda m: distance(here, m.identifier))
            return Route(True, (self.me, *listed[: self._successors_max]))
        seen: list[Member] = []
        if self._view_is_complete:
            seen = self.detector.living(self.acquaintances.members.around(target))
        places = sorted(((m.identifier - here) % RING_SIZE, m) for m in {*listed, *seen})
        known = [member for _, member in places]
        at = bisect_left(places, (distance(here, target),))
        before = self.predecessor  # the owner, if it is so new that few members know it
        if at < len(known):
            members = [*known[at : at + NAMED_MAX], *known[max(0, at - NAMED_MAX) : at][::-1]]
        else:
            suspects = self.detector.suspects
            ways = {m for m in (*known, *self.fingers.members()) if not suspects(m)}
            ways = ways or set(listed)
            nearest = sorted(((target - m.identifier) % RING_SIZE, m) for m in ways)
            members = [member for _, member in nearest[:CLOSEST_MAX]]
            if before is not None and before != self.me and not self.believed_dead(before):
                members.append(before)
        return Route(False, tuple(dict.fromkeys(members)))

    def _learn(self, members: Iterable[Member]) -> None:
        self.acquaintances.learn(self.detector.living(members))


class PeerMaintenance(RingState):
    """Adds the requests that detect failures: pings, gossip, and inquiries about suspects."""

    _suspect_rotation = 0
    _quiet_rounds = 0
    _predecessor_heard_s: float | None = None  # its last sign of life, as of the last round

    @property
    def _is_quiet(self) -> bool:
        return not (
            self._views_differ
            or self.acquaintances.members.has_news
            or self.detector.list_suspects()
        )

    def probe(self) -> Procedure[None]:
        """Run one round of failure detection."""
        if not self.joined:
            return
        asked_about = list(self._asked_about)[:PROBES_MAX]
        for peer in asked_about:
            del self._asked_about[peer]
        yield from self._ping_silent_predecessor()
        for peer in asked_about:
            yield from self._ping_unless_failed(peer)
        for peer in self.successors[:PROBES_MAX]:
            if not self.suspects(peer):
                break
            yield from self._ping_unless_failed(peer)
        yield from self._gossip()
        yield from self._inquire()

    def _ping_silent_predecessor(self) -> Procedure[None]:
        """A live predecessor asks this member in each of its rounds, so it seldom needs a ping."""
        if (peer := self.predecessor) is None:
            return
        if self.detector.heard_s(peer) in (None, self._predecessor_heard_s):
            yield from self._ping_unless_failed(peer)
        self._predecessor_heard_s = self.detector.heard_s(peer)

    def _ping_unless_failed(self, peer: Member) -> Procedure[None]:
        """Ping the peer unless it failed in this round: each failure costs a timeout."""
        if peer not in self._failed_this_round:
            yield from self._ping(peer)

    def _gossip(self) -> Procedure[None]:
        if self._is_quiet:
            self._quiet_rounds += 1
            turn, waited = divmod(self._quiet_rounds, QUIET_ROUNDS)
            if not waited and (near := self.acquaintances.view()[:QUIET_PARTNERS]):
                yield from self._exchange(near[turn % len(near)])
            return
        for index in range(PARTNERS_MAX):
            partner = self.acquaintances.next_partner()
            if partner is None or (index and not self.acquaintances.members.has_fresh_news):
                return
            if partner not in self._failed_this_round:
                yield from self._exchange(partner)

    def _exchange(self, partner: Member) -> Procedure[None]:
        members = self.acquaintances.members
        gossip = Gossip(members.news(self._now_s()), members.digests())
        reply = yield from self._ask(partner, gossip)
        if isinstance(reply, Gossiped):
            self._views_differ = bool(reply.rest)
            self._merge(reply.news, news=True)
            self._merge(reply.rest, news=False)

    def _inquire(self) -> Procedure[None]:
        """Ask the witnesses of each suspect, with one message for all suspects of one witness."""
        suspects = [
            member for member in self.detector.list_suspects() if not self.believed_dead(member)
        ]
        if not suspects:
            return
        self._suspect_rotation += 1
        index = self._suspect_rotation % len(suspects)
        neighbours = (*self.successors[:1], self.predecessor)
        suspects = sorted(
            suspects[index:] + suspects[:index], key=lambda member: member not in neighbours
        )
        questions: dict[Member, list[Member]] = {}
        for suspect in suspects[:SUSPECTS_MAX]:
            for witness in self._witnesses(suspect):
                questions.setdefault(witness, []).append(suspect)
        for witness in list(questions)[:INQUIRIES_MAX]:
            reply = yield from self._ask(witness, HeardOf(tuple(questions[witness])))
            if isinstance(reply, Accounts):
                for account in reply.accounts:
                    self.detector.note_account(witness, account)
                if len(reply.accounts) < len(questions[witness]):
                    self.detector.note_abstention(witness)

    def _witnesses(self, suspect: Member) -> list[Member]:
        """The nearest members behind the suspect that are not suspected themselves."""
        # The detector waits for the members that can confirm a death, so those are asked first.
        # Nodes that abstain can be waiting for this very verdict, in order to join.
        able = (
            member
            for abstains in (False, True)
            for member in self.acquaintances.members.clockwise_from(suspect.identifier)
            if member != suspect and not self.suspects(member)
            if self.detector.abstains(member) == abstains
        )
        return list(islice(able, WITNESSES))

    def _track_contacts(self, procedure: Procedure[T]) -> Procedure[T]:
        """Run the procedure, answer its requests to this member, and note which peers answered."""
        return translated(procedure, self._ask_and_track)

    def _ask_and_track(self, ask: Ask) -> Procedure[Message]:
        own = self.handle(ask.message) if ask.address == self.me.address else None
        try:
            reply = own if own is not None else (yield ask)
        except ClusterError as error:
            if isinstance(ask.peer, Member):
                self.failed(ask.peer, error)
            raise
        if isinstance(ask.peer, Member):
            self.heard_from(ask.peer)
        return reply

    def _ask(self, peer: Member, message: Message) -> Procedure[Message | None]:
        """The reply of this incarnation of the peer, or None; notes life and silence."""
        try:
            reply = yield Ask(peer, message)
        except ClusterError as error:
            self.failed(peer, error)
            if isinstance(message, HeardOf) and not isinstance(error, NotListening):
                self.detector.note_own_fault()  # a healthy member is silent: is this one cut off?
            return None
        answered = reply.member if isinstance(reply, _NAMES_ITSELF) else peer
        self.heard_from(answered)
        if answered != peer:
            self._mark_gone(peer)
            return None  # another incarnation: the detector knows that this one has ended
        return reply

    def _ask_neighbours(self, peer: Member) -> Procedure[Neighbours | None]:
        """The peer's neighbours, or None if it is busy, silent or in no ring."""
        reply = yield from self._ask(peer, GetNeighbours())
        if not isinstance(reply, Neighbours):
            return None
        if not reply.successors:
            self.acquaintances.forget(peer)
            if peer in self.successors:
                self.detector.left(peer)
            return None
        self._learn([peer, *reply.successors])
        if reply.predecessor is not None:
            self._learn([reply.predecessor])
        return reply

    def _send(self, peer: Member, message: Message) -> Procedure[None]:
        yield from self._ask(peer, message)

    def _ping(self, peer: Member) -> Procedure[bool]:
        if peer == self.me:
            return False
        reply = yield from self._ask(peer, Ping())
        return reply is not None


class RingMember(PeerMaintenance):
    """The state of one member, its answers, and the steps that keep it in its place.

    Not thread-safe: the caller holds one lock around each step of a procedure, each :meth:`handle`
    and each read, and releases it while an Ask is under way.

    Args:
        me: address and incarnation; a new incarnation is a new object.
        now_s: monotonic seconds, for the detector.
        successors_max: length of the successor list.
        dead_after_s: refused connections after which a member may be called dead.
        silence_s: silence after which a member may be called dead.
        pause_s_max: a longer gap between signs that this process runs is a pause
            (``failure_detector.py``); more than the interval of ticks plus one request timeout.
        view_max: members in the view (``view.py``).
        detector: replaces the usual one.
    """

    _stabilized_place: tuple[Member | None, tuple[Member, ...]] = (None, ())
    _reconnect_rotation = 0
    _reunite_s = REUNITE_S_MIN
    _next_reunion_s: float | None = None
    settled = False
    """Whether the last stabilize changed nothing since the one before it."""

    def create(self) -> None:
        """Begin a new ring. Only an operator does this; it is never a recovery from an error."""
        self._enter(self.me, (self.me,))

    def _enter(self, predecessor: Member, successors: tuple[Member, ...]) -> None:
        self.predecessor = predecessor
        self.successors = successors
        self.standing = MemberStatus.MEMBER
        self.cut_off = False

    def join(self, seeds: Sequence[Address]) -> Procedure[None]:
        """Join the ring that the seeds are members of.

        Raises:
            Unreachable: no seed leads to the ring; the text names each with its answer.
            Refused: the ring is busy or changing at that place; trying again can help.
        """
        self.acquaintances.remember_seeds(seeds)
        place = yield from find_join_position(self.me, seeds)
        head, *rest = place.successors
        self.heard_from(place.predecessor)
        self._enter(place.predecessor, self._list_from(head, rest))
        self._learn([place.predecessor, *place.successors])

    def leave(self) -> Procedure[None]:
        """Leave in order, so that the predecessor drops this member at once. A neighbour that
        cannot be told finds this member dead later."""
        if not self.joined:
            return
        leaving = Leaving(self.me, self.predecessor, self.successors)
        self.standing = MemberStatus.LEFT
        sides = [self.predecessor, *self.successors[:1]]
        for peer in dict.fromkeys(side for side in sides if side not in (None, self.me)):
            assert peer is not None
            yield from self._send(peer, leaving)

    def maintain(self) -> Procedure[None]:
        """Run one round. After an error the next round does what is left."""
        yield from self.stabilize()
        yield from self.probe()
        yield from self.fix_finger()
        if self._next_reunion_s is None:
            self._next_reunion_s = self._now_s() + self._reunite_s
        elif self._now_s() >= self._next_reunion_s:
            self._reunite_s = min(REUNITE_S_MAX, REUNITE_GROWTH * self._reunite_s)
            self._next_reunion_s = self._now_s() + self._reunite_s
            if not (self._is_quiet and self.acquaintances.are_remembered_in_view()):
                yield from self.reunite()

    def pause_s(self, interval_s: float) -> float:
        """Seconds to wait until the next round: fewer while the neighbours change."""
        return interval_s if self.settled else interval_s / 5

    def stabilize(self) -> Procedure[None]:
        """Zave's ``Stabilize``, after candidate injection. Does nothing while another one runs."""
        if self._stabilizing or not self.joined:
            return
        self._failed_this_round.clear()
        for dead in self.detector.tick():
            self._mark_gone(dead)
            self.on_death(dead)
        self._stabilizing = True
        try:
            yield from self._stabilize()
        finally:
            self._stabilizing = False
        if not self.alone and self.detector.isolated():
            self.cut_off = True
        elif self.cut_off and not self.believed_dead(self.successor):
            self.cut_off = False
        place = (self.predecessor, self.successors)
        self.settled = place == self._stabilized_place
        self._stabilized_place = place

    def _stabilize(self) -> Procedure[None]:
        if not self.alone and self.believed_dead(self.successor):
            yield from self._drop_successor()
            return
        candidate = self._candidate()
        if candidate is not None and (yield from self._adopt(candidate)):
            return
        view = (
            self._neighbours() if self.alone else (yield from self._ask_neighbours(self.successor))
        )
        if view is None:
            if self.believed_dead(self.successor):
                yield from self._drop_successor()
            return
        if not self.alone:
            self._follow(view)
        nearer = view.predecessor
        if nearer is not None and self._is_nearer(nearer) and (yield from self._adopt(nearer)):
            return
        if nearer != self.me:
            yield from self._notify_successor()

    def _adopt(self, nearer: Member) -> Procedure[bool]:
        """Make the member the successor if it answers; return whether it did."""
        view = yield from self._ask_neighbours(nearer)
        if view is None:
            return False
        self._follow(view)
        yield from self._notify_successor()
        return True

    def _follow(self, view: Neighbours) -> None:
        """Set the successor list to the member that answered, then its own list."""
        self.successors = self._list_from(view.member, view.successors)
        self.cut_off = False
        whole = covers_whole_ring(self.me, view.member, view.successors)
        self._whole_ring = self.successors if whole else ()

    def _list_from(self, head: Member, rest: Sequence[Member]) -> tuple[Member, ...]:
        return truncate_successors(self.me, head, rest, self._successors_max)

    def _candidate(self) -> Member | None:
        """The nearest known member before the successor (candidate injection)."""
        here = self.me.identifier
        reach = distance(here, self.successor.identifier) or RING_SIZE
        for member in self.acquaintances.view():
            if distance(here, member.identifier) >= reach:
                return None
            if not self.suspects(member):
                return member
        return None

    def _is_nearer(self, member: Member) -> bool:
        return between(
            self.me.identifier, member.identifier, self.successor.identifier
        ) and not self.suspects(member)

    def _drop_successor(self) -> Procedure[None]:
        """Drop the dead head of the list."""
        dropped, *rest = self.successors
        self.acquaintances.remember_dropped(dropped)
        self.fingers.forget(dropped)
        if rest:
            self.successors = tuple(rest)
            yield from self._notify_successor()
            return
        for member in self._last_resorts():
            if (yield from self._adopt(member)):
                return
        if self._is_last_of_its_ring():
            self._enter(self.me, (self.me,))
        else:
            self.cut_off = True
            yield from self._reconnect()

    def _reconnect(self) -> Procedure[None]:
        """While cut off, ask for a member that answers, to make it a candidate."""
        view = yield from self._ask_neighbours(self.successor)
        if view is not None:
            self._follow(view)
            yield from self._notify_successor()
            return
        others = self._whole_ring or self.successors
        self._reconnect_rotation = (self._reconnect_rotation + 1) % len(others)
        yield from self._ping_candidate(others[self._reconnect_rotation])
        yield from self._ask_remembered()

    def _last_resorts(self) -> list[Member]:
        """The members to ask if the whole list is dead, nearest clockwise first."""
        known = {*self.acquaintances.view(), *self.fingers.members()}
        if self.predecessor is not None:
            known.add(self.predecessor)
        alive = [m for m in known if m != self.me and not self.suspects(m)]
        return nsmallest(
            LAST_RESORTS_MAX, alive, key=lambda m: distance(self.me.identifier, m.identifier)
        )

    def _is_last_of_its_ring(self) -> bool:
        """Whether all but at most one member of the last whole ring have certainly ended."""
        vanished = [m for m in self._whole_ring if not self.detector.ended(m)]
        return bool(self._whole_ring) and len(vanished) <= 1

    def _notify_successor(self) -> Procedure[None]:
        if not self.alone:
            yield from self._send(self.successor, Notify(self.me))
        elif self.predecessor is not None and self.believed_dead(self.predecessor):
            self.predecessor = self.me  # a joiner died before it became the successor

    def fix_finger(self) -> Procedure[None]:
        """Look up one finger, or none if the view holds the whole ring."""
        if not self.joined or self.alone or len(self.successors) < self._successors_max:
            return
        if self._view_is_complete and not self.acquaintances.members.is_full:
            self.fingers.clear()
            return
        start = self.fingers.next_start(self.successors[-1].identifier)
        if start is None:
            return
        try:
            owner = (yield from self.lookup(start))[0]
        except ClusterError:
            self.fingers.skip(start)
        else:
            self.fingers.found(start, owner)

    def reunite(self) -> Procedure[None]:
        """Look up this member from one remembered address. If another ring answers, this member's
        successor there becomes a candidate, and the two rings become one."""
        if self.joined:
            yield from self._ask_remembered()

    def _ask_remembered(self) -> Procedure[None]:
        address = self.acquaintances.next_remembered()
        if address is None:
            return
        try:
            pong = yield Ask(address, Ping())
            members = yield from lookup(self.me.identifier, [address])
        except ClusterError:
            return
        if isinstance(pong, Pong):  # pong.member was perhaps dropped by mistake
            self.heard_from(pong.member)
            self._learn([pong.member])
        yield from self._ping_candidate(members[0])

    def _ping_candidate(self, member: Member) -> Procedure[None]:
        """Make the member a candidate if it answers, even if it was believed dead."""
        if (yield from self._ping(member)):
            self._learn([member])

    def lookup(self, target: Identifier) -> Procedure[tuple[Member, ...]]:
        """The owner of the target, and its successors; the search starts at this member.

        Raises:
            Unreachable: no owner was found; the text names the members asked.
        """
        if self.owns(target):
            return self._route(target).members
        return (yield from self._track_contacts(lookup(target, [self.me])))
