"""Implements the Chord protocol for one member of the ring.

The request handlers (:class:`RingState`) respond immediately from local state. They never block and
never contact other members. :class:`RingMember` adds the operations that a member initiates.

Chord as originally published can break its ring (Zave, "Reasoning about identifier spaces: how to
make Chord correct", arXiv 1610.01140). This module follows Zave's corrected protocol and its terms:

- **join**: find the position, and copy the predecessor's successor list (``join.py``);
- **stabilize**: ask the successor for its predecessor and list, and copy the list. If that
  predecessor is closer, query it too and make it the successor (**adopt**). Notify the successor,
  unless it has just reported this member as its predecessor;
- **rectify** (on notify): make the notifier the predecessor if it is closer than the current
  predecessor, or if the current predecessor is dead;
- **fail**: drop a dead successor from the head of the list.

Four rules keep the ring intact. If any of them is removed, the simulator finds a failure:

1. A list is truncated before it reaches its owner, and is never padded (``successors.py``).
2. A member is adopted only if it has just responded itself, as the expected incarnation.
3. Only one operation at a time changes the list. Meanwhile, GetNeighbours gets the reply ``Busy``,
   because an unfinished list must not be copied.
4. Only dead members are dropped (``failure_detector.py``), and only from the head of the list.

Real clusters start with one node and sometimes misjudge failures, so we deviate from Zave:

- A ring starts with **one** member, through :meth:`RingMember.create`, which only an operator
  triggers.
- **Candidate injection**: before stabilize queries the successor, it queries the nearest known
  member that precedes the successor, and adopts that member if it responds. This restores every
  member that was dropped by mistake, and merges two rings that discover each other
  (:meth:`RingMember.merge_separate_rings`).
- Rectify does not ping, because handlers never block. Instead, :meth:`RingMember.probe` pings a
  silent predecessor. The notifier retries every round, and is accepted once the old predecessor is
  declared dead.

The life cycle of an incarnation::

    OUTSIDE ──create, join──▶ MEMBER ──leave──▶ LEFT

**If all successors are dead**, the member queries the other members that it knows, and adopts the
nearest one that responds. Any members that this skips return later as candidates. If nobody
responds, the member is *cut off*. It cannot know whether its peers or the network have failed, so
it does not start a new ring. It serves nothing, keeps its last successor and keeps retrying, and
the first response restores it to the ring.

One exception keeps small rings usable. A member continues alone if all but at most one member of
the last ring that it knew *completely* have definitely left or been restarted. If that one member
is alive after all, :meth:`RingMember.merge_separate_rings` merges the two rings. In a ring of two,
either node can therefore continue without the other.

**Failure detection.** In addition to stabilize's requests to the successor, each round of
:meth:`PeerMaintenance.probe` does the following::

    ping      the predecessor, if it has been silent since the last round; members that others
              suspect; and, while the successor is suspected, the next entries of the list, so
              that all deaths in a mass failure are detected together
    gossip    with the next member of the view, or with several if there is fresh news (``view.py``)
    inquire   ask the members that follow each suspect when they last heard from it
              (``failure_detector.py``)

All members ask the same witnesses about a given suspect, so only a few members ping it, and these
soon have evidence. The witnesses are queried for as long as the suspicion lasts.

A member is *quiet* while it has no news and no suspects, and its last comparison of views found no
difference. A quiet member gossips only every ``QUIET_ROUNDS`` rounds, and only with its nearest
successors. In an idle ring of any size, a round thus costs one request, and each member needs only
a few connections.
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
from map_reduce.dht.ring.known_peers import KnownPeers
from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.ring.successors import covers_whole_ring, truncate_successors
from map_reduce.dht.ring.view import MEMBERS_MAX
from map_reduce.dht.transport import Ask, Procedure, T, translate_effects
from map_reduce.errors import ClusterError, NotListening
from map_reduce.messages import (
    Busy,
    Done,
    FindSuccessor,
    GetNeighbours,
    GetRingView,
    GetWitnessReports,
    Gossip,
    GossipResponse,
    Leaving,
    Message,
    Neighbours,
    Notify,
    Ping,
    Pong,
    Rejected,
    RingView,
    Route,
    Sighting,
    WitnessReport,
    WitnessReports,
)
from map_reduce.messages.identifiers import (
    RING_SIZE,
    Address,
    Identifier,
    Member,
    distance,
    in_arc,
    in_open_arc,
)
from map_reduce.messages.timeouts import DEAD_AFTER_S, PAUSE_S_MIN, SILENT_AFTER_S

WITNESS_PINGS_MAX = 8
"""Maximum number of members that are queued for a ping because other members suspect them."""

NAMED_MAX = 16
"""Maximum number of members that a lookup response lists on each side of the target."""

DENSITY_SAMPLE = 16
"""Number of nearest members whose spacing is used to estimate the size of the ring."""

DENSITY_ERROR_MAX = 4
"""Maximum factor by which the estimated size of the ring is allowed to be off."""

NEXT_HOPS_MAX = 16
"""Maximum number of next hops in a lookup response, which matches the successor list's length.

With only four, one lookup in thirty finds no path if half of the ring is dead.
"""

PROBES_MAX = 3
"""Maximum number of successors to ping per round.

The same limit applies to pings of the members that other members suspect.
"""

PARTNERS_MAX = 3
"""Maximum number of members to gossip with per round while there are fresh updates to spread."""

QUIET_ROUNDS = 8
"""Number of rounds between gossip exchanges while a member has no updates and no suspects."""

QUIET_PARTNERS = 4
"""Number of nearest successors that a member gossips with while it has no updates to spread.

By default, these successors hold the replicas of the member's blocks. Each is contacted often
enough to keep its connection open.
"""

WITNESSES = 3
"""Number of members to ask about each suspect per round (k in the SWIM paper)."""

SUSPECTS_MAX = 8
"""Maximum number of suspects to ask witnesses about per round."""

INQUIRIES_MAX = 6
"""Maximum total number of witnesses to query per round."""

_SELF_IDENTIFYING_REPLIES = (Pong, Neighbours)
"""Response types that identify the member that sent them."""

FALLBACK_MEMBERS_MAX = 64
"""Maximum number of other members to try if all successors are dead."""

REUNITE_S_MIN, REUNITE_S_MAX = 1.0, 30.0
"""Minimum and maximum interval between searches for a separate ring to merge with.

Nodes that start simultaneously can form several rings, so the interval is short at first.
"""

REUNITE_GROWTH = 1.5


class MemberStatus(Enum):
    """The life cycle state of an incarnation: not yet joined, in the ring, or departed."""

    OUTSIDE = "outside"
    MEMBER = "member"
    LEFT = "left"


class RingState:
    """A member's local state of the ring, and the handlers that respond to ring requests.

    See :class:`RingMember` for the arguments.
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
        # If the last successor list covered the whole ring, this holds all other members.
        # Otherwise, it is empty.
        self._whole_ring: tuple[Member, ...] = ()
        self.fingers = FingerTable(me)
        self.acquaintances = KnownPeers(me, view_max)
        self.detector = detector or FailureDetector(
            now_s,
            dead_after_s=dead_after_s,
            silence_s=silence_s,
            pause_s_max=pause_s_max,
            others=self.acquaintances.view,
        )
        # Members that other members suspect, which this member will ping as a witness.
        self._witness_pings: dict[Member, None] = {}
        self._successors_max = successors_max
        self._stabilizing = False
        self._failed_this_round: set[Member] = set()
        # Whether the last gossip exchange found a difference between the two views.
        self._views_differ = True
        self.on_death: Callable[[Member], None] = lambda member: None
        """Callback that is invoked when the failure detector declares a member dead."""

    @property
    def joined(self) -> bool:
        """Whether this member has joined the ring and not left it, even if it is now cut off."""
        return self.standing is MemberStatus.MEMBER

    @property
    def is_serving(self) -> bool:
        """Whether this member has joined and is not cut off, so it can serve lookups and keys."""
        return self.joined and not self.cut_off

    @property
    def successor(self) -> Member:
        """The immediate successor, or this member itself if it is alone. Valid only once joined."""
        return self.successors[0]

    @property
    def alone(self) -> bool:
        return len(self.successors) == 1 and self.successors[0] == self.me

    def owns(self, identifier: Identifier) -> bool:
        """Return whether this member owns the identifier, which must be in (predecessor, me].

        A member that has no predecessor or is not serving owns nothing.
        """
        if not self.is_serving or self.predecessor is None:
            return False
        return in_arc(self.predecessor.identifier, identifier, self.me.identifier)

    @property
    def _view_is_complete(self) -> bool:
        """Whether the membership view is full or appears to contain the whole ring.

        The ring's size is estimated from the spacing of the nearest members. A view that is still
        filling up has gaps.
        """
        living = self.acquaintances.view()
        if self.acquaintances.members.is_full or not living:
            return True
        near = living[:DENSITY_SAMPLE]
        reach = distance(self.me.identifier, near[-1].identifier)
        return DENSITY_ERROR_MAX * reach * len(living) >= len(near) * RING_SIZE

    def is_believed_dead(self, member: Member) -> bool:
        return self.detector.dead(member)

    def is_suspected(self, member: Member) -> bool:
        return self.detector.is_suspected(member)

    def members(self) -> tuple[Member, ...] | None:
        """Return all known members of the ring, clockwise from and including this member.

        Return None if the ring might be larger than the view, or if this member is cut off.
        """
        if not self.is_serving or self.acquaintances.members.is_full:
            return None
        others = {*self.acquaintances.view(), *self.successors} - {self.me}
        others = {member for member in others if not self.is_believed_dead(member)}
        here = self.me.identifier
        return (self.me, *sorted(others, key=lambda m: distance(here, m.identifier)))

    def contacts(self) -> tuple[Address, ...]:
        """Return addresses through which this node can rejoin the ring after a restart."""
        known = [member.address for member in (*self.successors, *self.acquaintances.view())]
        return tuple(dict.fromkeys([*known, *self.acquaintances.list_remembered_addresses()]))

    def record_contact(self, member: Member) -> None:
        """Record that a request or reply of any kind was received from this incarnation."""
        if member == self.me:
            # A member's replies to itself do not show that it can reach anyone else.
            return
        self.detector.record_alive(member)
        if self.acquaintances.members.is_gone(member) and not self.detector.ended(member):
            self.acquaintances.members.record_alive(member, self._now_s())

    def failed(self, member: Member, error: Exception | None = None) -> None:
        self._failed_this_round.add(member)
        self.detector.failed(member, refused=isinstance(error, NotListening))
        if self.is_believed_dead(member):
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
        """Merge received sightings into the membership view.

        A claim that a member is alive is ignored if that member is known to have left or been
        restarted. If a member's death is refuted, its failure timeout starts over.
        """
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
                self.detector.record_local_problem()
            else:
                self.detector.record_refutation(member)

    def handle(self, message: Message, sender: Member | None = None) -> Message | None:
        """Return the response to a ring protocol message, or None for any other message."""
        match message:
            case GetNeighbours():
                return Busy() if self._stabilizing else self._neighbours()
            case Ping():
                return Pong(self.me)
            case Gossip():
                return self._handle_gossip(message, sender)
            case Notify(member):
                return self._rectify(member)
            case FindSuccessor(target):
                return self._rejection() or self._route(Identifier(int.from_bytes(target, "big")))
            case GetWitnessReports(members):
                return self._handle_inquiry(members)
            case Leaving():
                return self._handle_leaving(message)
            case GetRingView():
                return self._report_state()
            case _:
                return None

    def _neighbours(self) -> Neighbours:
        if not self.joined:
            return Neighbours(self.me, None, ())
        return Neighbours(self.me, self.predecessor, self.successors)

    def _report_state(self) -> RingView:
        """Return this member's full ring state for an outside observer, even during a change."""
        known = [*self.successors, *self.acquaintances.view()]
        known += [self.predecessor] if self.predecessor is not None else []
        others = [member for member in dict.fromkeys(known) if member != self.me]
        return RingView(
            self.me,
            self.standing.value,
            self.cut_off,
            self.predecessor,
            self.successors,
            suspects=tuple(m for m in others if self.is_suspected(m)),
            dead=tuple(m for m in others if self.is_believed_dead(m)),
            contacts=self.contacts(),
        )

    def _rejection(self) -> Rejected | None:
        """Return a rejection that explains why this member is not serving, or None if it is."""
        if not self.joined:
            ever = "yet" if self.standing is MemberStatus.OUTSIDE else "any more"
            return Rejected(f"{self.me} is not in the ring {ever}")
        return Rejected(self.cut_off_message) if self.cut_off else None

    @property
    def cut_off_message(self) -> str:
        """Instructions for the operator if this member is cut off, or else an empty string."""
        if not self.cut_off:
            return ""
        others = [str(member) for member in self._whole_ring or self.successors]
        return (
            f"{self.me} is cut off: no other node of its ring answers, and it serves nothing until "
            f"one does. Start {' and '.join(others)} again; if they are permanently lost, restart "
            f"{self.me}"
        )

    def _rectify(self, notifier: Member) -> Message:
        """Handle a notification from a possible predecessor (Zave's ``Rectify``).

        The current predecessor is not pinged here, because :meth:`probe` does that.
        """
        if not self.joined:
            return self._rejection() or Done()
        self.record_contact(notifier)
        if self.is_believed_dead(notifier):
            return Rejected(f"{notifier} has left the ring, or has since restarted")
        if notifier.address == self.me.address:
            return Rejected(f"{self.me} is another incarnation of the notifier")
        self.acquaintances.learn([notifier])
        if (
            self.predecessor is None
            or in_open_arc(self.predecessor.identifier, notifier.identifier, self.me.identifier)
            or self.is_believed_dead(self.predecessor)
        ):
            self.predecessor = notifier
        return Done()

    def _handle_leaving(self, message: Leaving) -> Message:
        """Mark a departing member as dead, so that stabilization drops it."""
        self.detector.left(message.member)
        self._mark_gone(message.member)
        named = (*message.successors, *([message.predecessor] if message.predecessor else []))
        self._add_known_peers(named)
        return Done()

    def _handle_inquiry(self, members: Iterable[Member]) -> WitnessReports:
        """Report when this member last heard from each of ``members``, and queue pings to them.

        A member that is not in a ring can report only on incarnations at its own address.
        """
        accounts = []
        for member in members:
            if member.address == self.me.address:
                earlier = member.incarnation < self.me.incarnation
                ago_s = 0.0 if member == self.me else None
                accounts.append(
                    WitnessReport(member, ago_s, failing=False, refused=False, ended=earlier)
                )
                continue
            if not self.joined:
                continue
            accounts.append(self.detector.get_witness_report(member))
            if len(self._witness_pings) < WITNESS_PINGS_MAX:
                self._witness_pings[member] = None
        return WitnessReports(tuple(accounts))

    def _handle_gossip(self, message: Gossip, asker: Member | None) -> GossipResponse:
        """Merge the sender's membership updates, and return those it is missing (``view.py``)."""
        now_s = self._now_s()
        members = self.acquaintances.members
        rest = members.find_differing_sightings(message.digests, asker, now_s)
        self._views_differ = self._views_differ or bool(rest)
        self._merge(message.updates, news=True)
        return GossipResponse(members.news(now_s), rest)

    def _route(self, target: Identifier) -> Route:
        """Serve one lookup step (``lookup.py``): return the likely owner and the members near it.

        Suspects are avoided as next hops. However, a suspect is listed if it might be the owner,
        because a wrongly suspected member must not lose its keys to its successor.
        """
        listed = [m for m in self.detector.filter_live_members(self.successors) if m != self.me]
        here = self.me.identifier
        if self.owns(target):
            view = self.acquaintances.view()
            if len(listed) < min(self._successors_max, len(view)):
                # Complete the successor list from the membership view. The list only grows when the
                # successor responds, so a frozen successor would keep it short.
                near = self.detector.filter_live_members(view[: self._successors_max])
                listed = sorted({*listed, *near}, key=lambda m: distance(here, m.identifier))
            return Route(owns=True, members=(self.me, *listed[: self._successors_max]))
        seen: list[Member] = []
        if self._view_is_complete:
            seen = self.detector.filter_live_members(
                self.acquaintances.members.list_members_around(target)
            )
        by_distance = sorted(((m.identifier - here) % RING_SIZE, m) for m in {*listed, *seen})
        known = [member for _, member in by_distance]
        at = bisect_left(by_distance, (distance(here, target),))
        # The predecessor might be the owner, and have joined so recently that few members know it.
        before = self.predecessor
        if at < len(known):
            members = [*known[at : at + NAMED_MAX], *known[max(0, at - NAMED_MAX) : at][::-1]]
        else:
            suspects = self.detector.is_suspected
            next_hops = {m for m in (*known, *self.fingers.members()) if not suspects(m)}
            next_hops = next_hops or set(listed)
            nearest = sorted(((target - m.identifier) % RING_SIZE, m) for m in next_hops)
            members = [member for _, member in nearest[:NEXT_HOPS_MAX]]
            if before is not None and before != self.me and not self.is_believed_dead(before):
                members.append(before)
        return Route(owns=False, members=tuple(dict.fromkeys(members)))

    def _add_known_peers(self, members: Iterable[Member]) -> None:
        self.acquaintances.learn(self.detector.filter_live_members(members))


class PeerMaintenance(RingState):
    """Extends the ring state with failure detection: pings, gossip and queries about suspects."""

    _suspect_rotation = 0
    _quiet_rounds = 0
    # The time of the predecessor's last sign of life, as of the previous round.
    _predecessor_heard_s: float | None = None

    @property
    def _is_quiet(self) -> bool:
        return not (
            self._views_differ
            or self.acquaintances.members.has_updates
            or self.detector.list_suspects()
        )

    def probe(self) -> Procedure[None]:
        """Run one round of failure detection."""
        if not self.joined:
            return
        asked_about = list(self._witness_pings)[:PROBES_MAX]
        for peer in asked_about:
            del self._witness_pings[peer]
        yield from self._ping_silent_predecessor()
        for peer in asked_about:
            yield from self._ping_unless_failed(peer)
        for peer in self.successors[:PROBES_MAX]:
            if not self.is_suspected(peer):
                break
            yield from self._ping_unless_failed(peer)
        yield from self._gossip()
        yield from self._query_witnesses()

    def _ping_silent_predecessor(self) -> Procedure[None]:
        """Ping the predecessor if it has been silent since the previous round.

        A live predecessor contacts this member in every round, so it rarely needs a ping.
        """
        if (peer := self.predecessor) is None:
            return
        if self.detector.heard_s(peer) in (None, self._predecessor_heard_s):
            yield from self._ping_unless_failed(peer)
        self._predecessor_heard_s = self.detector.heard_s(peer)

    def _ping_unless_failed(self, peer: Member) -> Procedure[None]:
        """Ping the peer unless it already failed in this round, as each failure costs a timeout."""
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
            if partner is None or (index and not self.acquaintances.members.has_recent_updates):
                return
            if partner not in self._failed_this_round:
                yield from self._exchange(partner)

    def _exchange(self, partner: Member) -> Procedure[None]:
        members = self.acquaintances.members
        gossip = Gossip(members.news(self._now_s()), members.digests())
        reply = yield from self._ask(partner, gossip)
        if isinstance(reply, GossipResponse):
            self._views_differ = bool(reply.rest)
            self._merge(reply.updates, news=True)
            self._merge(reply.rest, news=False)

    def _query_witnesses(self) -> Procedure[None]:
        """Query the witnesses of each suspect, sending a single request to each witness."""
        suspects = [
            member for member in self.detector.list_suspects() if not self.is_believed_dead(member)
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
            reply = yield from self._ask(witness, GetWitnessReports(tuple(questions[witness])))
            if isinstance(reply, WitnessReports):
                for account in reply.reports:
                    self.detector.record_witness_report(witness, account)
                if len(reply.reports) < len(questions[witness]):
                    self.detector.record_abstention(witness)

    def _witnesses(self, suspect: Member) -> list[Member]:
        """Return the nearest unsuspected members that follow the suspect on the ring."""
        # Prefer witnesses that can confirm a death, because the failure detector waits for them. A
        # node that cannot confirm might be unable to join until the suspect is declared dead.
        able = (
            member
            for abstains in (False, True)
            for member in self.acquaintances.members.clockwise_from(suspect.identifier)
            if member != suspect and not self.is_suspected(member)
            if self.detector.has_abstained(member) == abstains
        )
        return list(islice(able, WITNESSES))

    def _track_contacts(self, procedure: Procedure[T]) -> Procedure[T]:
        """Run a procedure, serving requests to this member locally and tracking who responds."""
        return translate_effects(procedure, self._ask_and_track)

    def _ask_and_track(self, ask: Ask) -> Procedure[Message]:
        own = self.handle(ask.message) if ask.address == self.me.address else None
        try:
            reply = own if own is not None else (yield ask)
        except ClusterError as error:
            if isinstance(ask.peer, Member):
                self.failed(ask.peer, error)
            raise
        if isinstance(ask.peer, Member):
            self.record_contact(ask.peer)
        return reply

    def _ask(self, peer: Member, message: Message) -> Procedure[Message | None]:
        """Send a request, and report its outcome to the failure detector.

        Return the reply, or None if the request failed or a different incarnation responded.
        """
        try:
            reply = yield Ask(peer, message)
        except ClusterError as error:
            self.failed(peer, error)
            if isinstance(message, GetWitnessReports) and not isinstance(error, NotListening):
                # The witness was not a suspect, so its silence suggests that we might be cut off.
                self.detector.record_local_problem()
            return None
        answered = reply.member if isinstance(reply, _SELF_IDENTIFYING_REPLIES) else peer
        self.record_contact(answered)
        if answered != peer:
            # Another incarnation responded, so the detector already knows that ``peer`` is gone.
            self._mark_gone(peer)
            return None
        return reply

    def _ask_neighbours(self, peer: Member) -> Procedure[Neighbours | None]:
        """Return the peer's neighbours, or None if it is busy, unresponsive or not in a ring."""
        reply = yield from self._ask(peer, GetNeighbours())
        if not isinstance(reply, Neighbours):
            return None
        if not reply.successors:
            self.acquaintances.forget(peer)
            if peer in self.successors:
                self.detector.left(peer)
            return None
        self._add_known_peers([peer, *reply.successors])
        if reply.predecessor is not None:
            self._add_known_peers([reply.predecessor])
        return reply

    def _send(self, peer: Member, message: Message) -> Procedure[None]:
        yield from self._ask(peer, message)

    def _ping(self, peer: Member) -> Procedure[bool]:
        if peer == self.me:
            return False
        reply = yield from self._ask(peer, Ping())
        return reply is not None


class RingMember(PeerMaintenance):
    """A member of the Chord ring, with its state, request handlers and maintenance procedures.

    This class is not thread-safe. The caller must hold a lock during each step of a procedure, each
    call of :meth:`handle` and each read, and release the lock while an ``Ask`` is in flight.

    Args:
        me: this member's address and incarnation. Each incarnation needs a new object.
        now_s: returns the monotonic time in seconds, for the failure detector.
        successors_max: maximum length of the successor list.
        dead_after_s: seconds of refused connections after which a member can be declared dead.
        silence_s: seconds of silence after which a member can be declared dead.
        pause_s_max: a longer gap in this process's activity counts as a pause
            (``failure_detector.py``). It must exceed the tick interval plus one request timeout.
        view_max: maximum number of members in the membership view (``view.py``).
        detector: a replacement for the default failure detector.
    """

    _stabilized_position: tuple[Member | None, tuple[Member, ...]] = (None, ())
    _reconnect_rotation = 0
    _reunite_s = REUNITE_S_MIN
    _next_reunion_s: float | None = None
    settled = False
    """Whether the predecessor and successors were unchanged in the last stabilization round."""

    def create(self) -> None:
        """Start a new ring. Only an operator triggers this; it is never used for error recovery."""
        self._enter(self.me, (self.me,))

    def _enter(self, predecessor: Member, successors: tuple[Member, ...]) -> None:
        self.predecessor = predecessor
        self.successors = successors
        self.standing = MemberStatus.MEMBER
        self.cut_off = False

    def join(self, seeds: Sequence[Address]) -> Procedure[None]:
        """Join the ring that the seeds belong to.

        Raises:
            Unreachable: no seed leads to the ring. The message lists each seed's response.
            Refused: the ring is busy or changing at that position. A retry can succeed.
        """
        self.acquaintances.remember_seeds(seeds)
        position = yield from find_join_position(self.me, seeds)
        head, *rest = position.successors
        self.record_contact(position.predecessor)
        self._enter(position.predecessor, self._build_successor_list(head, rest))
        self._add_known_peers([position.predecessor, *position.successors])

    def leave(self) -> Procedure[None]:
        """Leave the ring gracefully, so that the predecessor drops this member immediately.

        A neighbour that cannot be notified later detects this member as dead.
        """
        if not self.joined:
            return
        leaving = Leaving(self.me, self.predecessor, self.successors)
        self.standing = MemberStatus.LEFT
        sides = [self.predecessor, *self.successors[:1]]
        for peer in dict.fromkeys(side for side in sides if side not in (None, self.me)):
            assert peer is not None
            yield from self._send(peer, leaving)

    def maintain(self) -> Procedure[None]:
        """Run one maintenance round. If it fails, the next round does the remaining work."""
        yield from self.stabilize()
        yield from self.probe()
        yield from self.fix_finger()
        if self._next_reunion_s is None:
            self._next_reunion_s = self._now_s() + self._reunite_s
        elif self._now_s() >= self._next_reunion_s:
            self._reunite_s = min(REUNITE_S_MAX, REUNITE_GROWTH * self._reunite_s)
            self._next_reunion_s = self._now_s() + self._reunite_s
            if not (self._is_quiet and self.acquaintances.all_remembered_peers_in_view()):
                yield from self.merge_separate_rings()

    def pause_s(self, interval_s: float) -> float:
        """Return the delay until the next round, which is shorter while neighbours are changing."""
        return interval_s if self.settled else interval_s / 5

    def stabilize(self) -> Procedure[None]:
        """Update this member's successors, unless an update is already running.

        This runs candidate injection and Zave's ``Stabilize``.
        """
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
        if not self.alone and self.detector.is_isolated():
            self.cut_off = True
        elif self.cut_off and not self.is_believed_dead(self.successor):
            self.cut_off = False
        position = (self.predecessor, self.successors)
        self.settled = position == self._stabilized_position
        self._stabilized_position = position

    def _stabilize(self) -> Procedure[None]:
        if not self.alone and self.is_believed_dead(self.successor):
            yield from self._drop_successor()
            return
        candidate = self._find_successor_candidate()
        if candidate is not None and (yield from self._adopt(candidate)):
            return
        view = (
            self._neighbours() if self.alone else (yield from self._ask_neighbours(self.successor))
        )
        if view is None:
            if self.is_believed_dead(self.successor):
                yield from self._drop_successor()
            return
        if not self.alone:
            self._adopt_successor_list(view)
        nearer = view.predecessor
        if nearer is not None and self._is_nearer(nearer) and (yield from self._adopt(nearer)):
            return
        if nearer != self.me:
            yield from self._notify_successor()

    def _adopt(self, nearer: Member) -> Procedure[bool]:
        """Make ``nearer`` the successor if it responds, and return whether it was adopted."""
        view = yield from self._ask_neighbours(nearer)
        if view is None:
            return False
        self._adopt_successor_list(view)
        yield from self._notify_successor()
        return True

    def _adopt_successor_list(self, view: Neighbours) -> None:
        """Set the successor list to the responding member, followed by that member's own list."""
        self.successors = self._build_successor_list(view.member, view.successors)
        self.cut_off = False
        whole = covers_whole_ring(self.me, view.member, view.successors)
        self._whole_ring = self.successors if whole else ()

    def _build_successor_list(self, head: Member, rest: Sequence[Member]) -> tuple[Member, ...]:
        return truncate_successors(self.me, head, rest, self._successors_max)

    def _find_successor_candidate(self) -> Member | None:
        """Return the nearest unsuspected member before the successor, for candidate injection."""
        here = self.me.identifier
        reach = distance(here, self.successor.identifier) or RING_SIZE
        for member in self.acquaintances.view():
            if distance(here, member.identifier) >= reach:
                return None
            if not self.is_suspected(member):
                return member
        return None

    def _is_nearer(self, member: Member) -> bool:
        return in_open_arc(
            self.me.identifier, member.identifier, self.successor.identifier
        ) and not self.is_suspected(member)

    def _drop_successor(self) -> Procedure[None]:
        """Drop the dead first successor. If none remain, fall back on other known members."""
        dropped, *rest = self.successors
        self.acquaintances.remember_dropped(dropped)
        self.fingers.forget(dropped)
        if rest:
            self.successors = tuple(rest)
            yield from self._notify_successor()
            return
        for member in self._fallback_members():
            if (yield from self._adopt(member)):
                return
        if self._is_last_ring_survivor():
            self._enter(self.me, (self.me,))
        else:
            self.cut_off = True
            yield from self._reconnect()

    def _reconnect(self) -> Procedure[None]:
        """Search for a responsive member through which this cut-off member can rejoin the ring."""
        view = yield from self._ask_neighbours(self.successor)
        if view is not None:
            self._adopt_successor_list(view)
            yield from self._notify_successor()
            return
        others = self._whole_ring or self.successors
        self._reconnect_rotation = (self._reconnect_rotation + 1) % len(others)
        yield from self._ping_candidate(others[self._reconnect_rotation])
        yield from self._query_remembered_address()

    def _fallback_members(self) -> list[Member]:
        """Return the members to try if all successors are dead, in clockwise order."""
        known = {*self.acquaintances.view(), *self.fingers.members()}
        if self.predecessor is not None:
            known.add(self.predecessor)
        alive = [m for m in known if m != self.me and not self.is_suspected(m)]
        return nsmallest(
            FALLBACK_MEMBERS_MAX, alive, key=lambda m: distance(self.me.identifier, m.identifier)
        )

    def _is_last_ring_survivor(self) -> bool:
        """Return whether the last known ring has at most one other member that might be alive."""
        vanished = [m for m in self._whole_ring if not self.detector.ended(m)]
        return bool(self._whole_ring) and len(vanished) <= 1

    def _notify_successor(self) -> Procedure[None]:
        if not self.alone:
            yield from self._send(self.successor, Notify(self.me))
        elif self.predecessor is not None and self.is_believed_dead(self.predecessor):
            # The predecessor was a joining node that died before it became the successor.
            self.predecessor = self.me

    def fix_finger(self) -> Procedure[None]:
        """Refresh one finger, unless the membership view contains the whole ring."""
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
            self.fingers.record_owner(start, owner)

    def merge_separate_rings(self) -> Procedure[None]:
        """Check for a separate ring by looking up this member's position at a remembered address.

        If another ring responds, this member's successor in that ring becomes a candidate, and the
        two rings merge.
        """
        if self.joined:
            yield from self._query_remembered_address()

    def _query_remembered_address(self) -> Procedure[None]:
        address = self.acquaintances.next_remembered_address()
        if address is None:
            return
        try:
            pong = yield Ask(address, Ping())
            members = yield from lookup(self.me.identifier, [address])
        except ClusterError:
            return
        # Add the responder to the view, because it might have been dropped by mistake.
        if isinstance(pong, Pong):
            self.record_contact(pong.member)
            self._add_known_peers([pong.member])
        yield from self._ping_candidate(members[0])

    def _ping_candidate(self, member: Member) -> Procedure[None]:
        """Ping a member, and make it a successor candidate if it responds, even if thought dead."""
        if (yield from self._ping(member)):
            self._add_known_peers([member])

    def lookup(self, target: Identifier) -> Procedure[tuple[Member, ...]]:
        """Return the target's owner and the owner's successors, starting the search at this member.

        Raises:
            Unreachable: no owner was found. The message lists the queried members.
        """
        if self.owns(target):
            return self._route(target).members
        return (yield from self._track_contacts(lookup(target, [self.me])))
