"""The membership view: the set of peers that a member knows, kept up to date by gossip.

In rings of up to ``members_max`` (1024) members, each member knows nearly all others. A lookup
therefore usually goes straight to the owner, and only larger rings need fingers (Gupta, Liskov and
Rodrigues, NSDI 2004, show that full membership is nearly free in such rings). Everything in the
view is only a **hint**: the owner itself confirms a lookup, and a member is adopted only after it
has responded itself.

**Sightings.** A :class:`Sighting` states a member's incarnation, a *version*, and whether the
member is gone. If two sightings conflict, the higher incarnation wins, then the higher version, and
then "gone". A member that considers a peer dead announces "gone" with the version that it knows.
Announcing "not gone" with the next version refutes this everywhere and permanently (SWIM, section
4.2, where the version is called the incarnation). A member sends such a refutation when it learns
that it has been declared gone. Members that hear from it directly have the same proof, and do
likewise. A sighting also states how long the member has been silent, so members that have heard
from it more recently can reject the claim.

**Gossip.** In each round, every member exchanges messages with one peer. It visits all peers, in an
order that differs from member to member. The initiator sends a digest for each sixteenth of the
circle, together with its *news*: recent changes, each sent at most about 3 log2 N times. The peer
responds with its own news, and with all its sightings in the sectors whose digests differ. Changes
thus spread epidemically within a few rounds, and the digests catch whatever the epidemic misses. In
rings larger than ``members_max``, views necessarily differ, so no digests are sent. The response
then lists the peer's nearest members, which are also near the initiator. While nothing changes,
exchanges are rare (``member.py``).

    a ──news, digests──▶ b        a ◀──news, differences── b

**Tombstones.** The view remembers the last ``TOMBSTONES_MAX`` members that are gone, so that peers
with stale views do not reintroduce them. If one reappears anyway, the next request finds it dead.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain, islice
from typing import NamedTuple

from map_reduce.dht.ring.failure_detector import CLOCK_ERROR
from map_reduce.messages import Sighting
from map_reduce.messages.identifiers import RING_BITS, Address, Identifier, Member, distance

MEMBERS_MAX = 1024
"""Maximum number of members in the membership view.

In a larger ring, the view keeps the members that are nearest in clockwise order.
"""

TOMBSTONES_MAX = 256

SECTORS = 16
"""Number of equal sectors into which the ring is divided. Each sector has its own digest."""

SECTOR_BITS = RING_BITS - SECTORS.bit_length() + 1
"""Number of low-order identifier bits that give the position within a sector."""

NEWS_MAX = 32
"""Maximum number of recent membership changes in one gossip message."""

RESPONSE_SIGHTINGS_MAX = 256
"""Maximum number of sightings in one gossip response, in addition to the recent changes."""

NEAREST_SENT = 16
"""Number of nearest members to send in a gossip response if digests cannot be compared."""

FRESH_TRANSMISSIONS = 4
"""Number of times that an update is sent before it stops triggering extra gossip rounds."""

AROUND_MAX = 16
"""Maximum number of members per side of a target in :meth:`MembershipView.list_members_around`."""


class _Tombstone(NamedTuple):
    """The record of a member that has died or left.

    ``since_s`` is the local time at which the member fell silent. ``left`` is true if the member
    announced its departure.
    """

    member: Member
    version: int
    since_s: float
    left: bool = False


class MembershipView:
    """The other members of the ring that one member knows about.

    Args:
        members_max: maximum size of the view. In larger rings, the nearest clockwise members are
            kept.
    """

    def __init__(self, me: Member, members_max: int = MEMBERS_MAX) -> None:
        self._me = me
        self._here = me.identifier
        self.members_max = members_max
        # Three parallel lists that describe the live members, in clockwise order from this member.
        self._living: list[Member] = []
        self._distances: list[int] = []
        self._sightings: list[Sighting] = []
        # An index of ``_sightings`` by address.
        self._by_address: dict[Address, Sighting] = {}
        self._tombstones: dict[Address, _Tombstone] = {}  # oldest first
        self._forgotten: dict[Address, tuple[Member, int]] = {}
        self._digests = [0] * SECTORS
        # Maps each recently changed address to how often the change was sent, oldest change first.
        self._news = {me.address: 0}
        self._living_tuple: tuple[Member, ...] | None = None
        self.version = 0
        """This member's gossip version, which increases whenever it refutes a report of its death.
        """

    def list_live_members(self) -> tuple[Member, ...]:
        """Return the members that are not known to be gone, in clockwise order from this member."""
        if self._living_tuple is None:
            self._living_tuple = tuple(self._living)
        return self._living_tuple

    @property
    def is_full(self) -> bool:
        """Whether the view has reached its size limit, so that the ring might have more members."""
        return len(self._living) >= self.members_max

    @property
    def has_updates(self) -> bool:
        return bool(self._news)

    @property
    def has_recent_updates(self) -> bool:
        return any(
            transmissions < FRESH_TRANSMISSIONS for transmissions in reversed(self._news.values())
        )

    def list_members_around(self, target: Identifier) -> list[Member]:
        """Return the nearest members before and after the target, in ring order.

        The list does not wrap around past this member's own position.
        """
        at = bisect_left(self._distances, distance(self._here, target))
        return self._living[max(0, at - AROUND_MAX) : at + AROUND_MAX]

    def clockwise_from(self, start: Identifier) -> Iterator[Member]:
        """Iterate over the members in ring order, from the first one at or after ``start``."""
        at = bisect_left(self._distances, distance(self._here, start))
        return chain(islice(self._living, at, None), islice(self._living, at))

    def is_gone(self, member: Member) -> bool:
        """Return whether this incarnation has been reported as dead or departed."""
        if not self._tombstones:
            return False
        tombstone = self._tombstones.get(member.address)
        return tombstone is not None and tombstone.member == member

    def has_left(self, member: Member) -> bool:
        """Return whether this incarnation has been reported to have left gracefully."""
        return self.is_gone(member) and self._tombstones[member.address].left

    def learn(self, members: Iterable[Member]) -> None:
        """Add members that a peer has listed. Being listed does not override a tombstone."""
        for member in members:
            known = self._by_address.get(member.address)
            if known is not None and known.member.incarnation >= member.incarnation:
                continue
            tombstone = self._tombstones.get(member.address)
            if tombstone is None or tombstone.member.incarnation < member.incarnation:
                self._add_live_member(member, self._forgotten_version(member))

    def forget(self, member: Member) -> None:
        """Remove a member from the view without declaring it gone.

        Its incarnation and version are retained, so that refuted sightings are not accepted again.
        """
        known = self._by_address.get(member.address)
        if known is not None and known.member == member:
            self._forgotten.pop(member.address, None)
            self._forgotten[member.address] = member, known.version
            if len(self._forgotten) > TOMBSTONES_MAX:
                del self._forgotten[next(iter(self._forgotten))]
            self._remove(self._index_of(member))
            self._news.pop(member.address, None)

    def gone(self, member: Member, since_s: float, *, left: bool = False) -> None:
        """Record that a member has died or left the ring, and has been silent since ``since_s``."""
        known = self.sighting(member.address, 0.0)
        version = self._forgotten_version(member)
        if known is not None and known.member == member:
            version = known.version
        if self._add_tombstone(_Tombstone(member, version, since_s, left)):
            self._queue_update(member.address)

    def _forgotten_version(self, member: Member) -> int:
        """Return the version that the member had when it was removed by :meth:`forget`, or 0."""
        forgotten, version = self._forgotten.get(member.address, (None, 0))
        return version if forgotten == member else 0

    def _forgot_newer_version(self, address: Address, rank: tuple[int, int, bool]) -> bool:
        """Return whether a member that :meth:`forget` removed was newer than the given ``rank``."""
        if (forgotten := self._forgotten.get(address)) is None:
            return False
        member, version = forgotten
        return rank < (member.incarnation, version, False)

    def record_alive(self, member: Member, now_s: float) -> None:
        """Record a message from the member, which refutes any earlier report that it is gone."""
        tombstone = self._tombstones.get(member.address)
        if tombstone is not None and tombstone.member == member and tombstone.since_s < now_s:
            self._add_live_member(member, tombstone.version + 1)
            self._queue_update(member.address)

    def merge(
        self,
        sightings: Iterable[Sighting],
        now_s: float,
        heard_s: Callable[[Member], float | None],
        *,
        news: bool,
    ) -> list[Member]:
        """Merge received sightings, and return the members whose reported deaths were refuted.

        Args:
            heard_s: returns the time at which this member last heard directly from a given member.
            news: whether to forward the sightings to other members.
        """
        refuted: list[Member] = []
        for received in sightings:
            address = received.member.address
            known = self._by_address.get(address)
            if known is received:
                # This is the common case, because sightings of live members are interned.
                continue
            known = known or self.sighting(address, now_s)
            if known is not None and _rank(known) >= _rank(received):
                if known.gone and not received.gone:
                    # The sender has not learned that this member is gone, so spread that again.
                    self._queue_update(address)
                continue
            if address == self._me.address:
                # If this member has been declared gone, refute the report with a higher version.
                if received.member == self._me:
                    self.version = received.version + 1
                    refuted.append(self._me)
                    self._queue_update(address)
                continue
            version = received.version
            since_s = now_s - received.silent_s * (1 - CLOCK_ERROR)
            at_s = heard_s(received.member) if received.gone else None
            if received.gone and (at_s is None or at_s <= since_s):
                changed = self._add_tombstone(
                    _Tombstone(received.member, version, since_s, received.left)
                )
            else:
                changed = self._add_live_member(received.member, version + received.gone)
                if version + received.gone:
                    refuted.append(received.member)
            if changed and (news or received.gone):
                self._queue_update(address)
        return refuted

    def clear_updates(self) -> None:
        """Discard all pending updates, for use when the other members already know them."""
        self._news.clear()

    def news(self, now_s: float) -> tuple[Sighting, ...]:
        """Return the latest membership changes for a gossip message, and count them as sent."""
        transmissions_max = 3 * (len(self._living) + 1).bit_length()
        latest: list[Sighting] = []
        for address in list(islice(reversed(self._news), NEWS_MAX)):
            sighting = self.sighting(address, now_s)
            self._news[address] += 1
            if sighting is None or self._news[address] >= transmissions_max:
                del self._news[address]
            if sighting is not None:
                latest.append(sighting)
        return tuple(latest)

    def digests(self) -> tuple[int, ...]:
        """Return each sector's digest, including this member, or () if the view is full."""
        if self.is_full:
            return ()
        digests = list(self._digests)
        digests[_sector_index(self._me)] ^= _digest(self._me, self.version)
        return tuple(digests)

    def find_differing_sightings(
        self, digests: Sequence[int], asker: Member | None, now_s: float
    ) -> tuple[Sighting, ...]:
        """Return the sightings that the sender of a gossip message might be missing.

        These are all sightings in the sectors whose digests differ or, if either side has no
        digests, the sightings of the nearest members. If the sender has been declared gone, that
        sighting is included too.
        """
        wanted: list[Sighting] = []
        if asker is not None and self.is_gone(asker):
            wanted.append(_make_tombstone_sighting(self._tombstones[asker.address], now_s))
        mine = self.digests()
        if mine and len(digests) == SECTORS and digests != mine:
            differ = [theirs != ours for theirs, ours in zip(digests, mine, strict=True)]
            wanted += self._sightings_in(differ, now_s)
        elif not mine or not digests:
            wanted += self._sightings[:NEAREST_SENT]
        return tuple(wanted[:RESPONSE_SIGHTINGS_MAX])

    def sighting(self, address: Address, now_s: float) -> Sighting | None:
        if address == self._me.address:
            return Sighting(self._me, self.version, gone=False, silent_s=0.0)
        if (tombstone := self._tombstones.get(address)) is not None:
            return _make_tombstone_sighting(tombstone, now_s)
        return self._by_address.get(address)

    def _sightings_in(self, wanted: Sequence[bool], now_s: float) -> list[Sighting]:
        """Return the sightings in the wanted sectors, including this member's own.

        Tombstones are added only if there are fewer than ``RESPONSE_SIGHTINGS_MAX`` live sightings.
        """
        mine = _sector_index(self._me)
        sightings = (
            [Sighting(self._me, self.version, gone=False, silent_s=0.0)] if wanted[mine] else []
        )
        begin = 0
        # The list starts in the middle of this member's own sector, so the first part of that
        # sector is handled after the loop.
        for number in range(mine + 1, mine + SECTORS + 1):
            end = bisect_left(self._distances, (number << SECTOR_BITS) - self._here)
            if wanted[(number - 1) % SECTORS]:
                sightings += self._sightings[begin:end]
            begin = end
        if wanted[mine]:
            sightings += self._sightings[begin:]
        if len(sightings) < RESPONSE_SIGHTINGS_MAX:
            gone = (t for t in self._tombstones.values() if wanted[_sector_index(t.member)])
            sightings += (_make_tombstone_sighting(tombstone, now_s) for tombstone in gone)
        return sightings

    def _queue_update(self, address: Address) -> None:
        self._news.pop(address, None)
        self._news[address] = 0

    def _index_of(self, member: Member) -> int:
        """Return the index in ``_living`` that corresponds to the member's address."""
        return bisect_left(self._distances, distance(self._here, member.identifier))

    def _add_live_member(self, member: Member, version: int) -> bool:
        """Add a live member unless a newer sighting is known, and return whether it was added."""
        known = self.sighting(member.address, 0.0)
        rank = (member.incarnation, version, False)
        if (known is not None and _rank(known) >= rank) or self._forgot_newer_version(
            member.address, rank
        ):
            return False
        away = distance(self._here, member.identifier)
        at = bisect_left(self._distances, away)
        if at == self.members_max or not away:
            return False
        if known is not None and not known.gone:
            self._remove(at)
        self._tombstones.pop(member.address, None)
        self._living.insert(at, member)
        self._distances.insert(at, away)
        sighting = _make_live_member_sighting(member, version)
        self._sightings.insert(at, sighting)
        self._by_address[member.address] = sighting
        self._toggle_digest(member, version)
        if len(self._living) > self.members_max:
            self._remove(len(self._living) - 1)
        return True

    def _add_tombstone(self, tombstone: _Tombstone) -> bool:
        """Add a tombstone unless a newer sighting is known, and return whether it was added."""
        address = tombstone.member.address
        known = self.sighting(address, 0.0)
        rank = (tombstone.member.incarnation, tombstone.version, True)
        if (known is not None and _rank(known) >= rank) or self._forgot_newer_version(
            address, rank
        ):
            return False
        if address in self._by_address:
            self._remove(self._index_of(tombstone.member))
        self._tombstones.pop(address, None)
        self._tombstones[address] = tombstone
        if len(self._tombstones) > TOMBSTONES_MAX:
            del self._tombstones[next(iter(self._tombstones))]
        return True

    def _remove(self, at: int) -> None:
        member = self._living.pop(at)
        sighting = self._sightings.pop(at)
        del self._distances[at], self._by_address[member.address]
        self._toggle_digest(member, sighting.version)

    def _toggle_digest(self, member: Member, version: int) -> None:
        """Add the member to its sector's digest, or remove it. XOR does both."""
        self._digests[_sector_index(member)] ^= _digest(member, version)
        self._living_tuple = None


@lru_cache(maxsize=1 << 17)
def _make_live_member_sighting(member: Member, version: int) -> Sighting:
    """Return an interned sighting of a live member, so that views can compare it by identity."""
    return Sighting(member, version, gone=False, silent_s=0.0)


def _make_tombstone_sighting(tombstone: _Tombstone, now_s: float) -> Sighting:
    silent_s = max(0.0, now_s - tombstone.since_s)
    return Sighting(
        tombstone.member, tombstone.version, gone=True, silent_s=silent_s, left=tombstone.left
    )


def _rank(sighting: Sighting) -> tuple[int, int, bool]:
    """Return the precedence of a sighting. Among sightings of one address, the highest wins."""
    return sighting.member.incarnation, sighting.version, sighting.gone


def _sector_index(member: Member) -> int:
    return member.identifier >> SECTOR_BITS


def _digest(member: Member, version: int) -> int:
    """Return a 64-bit hash of a member's identifier, incarnation and version."""
    mixed = member.identifier + member.incarnation * 0x9E3779B97F4A7C15
    mixed = (mixed + version * 0xC2B2AE3D27D4EB4F) & 0xFFFFFFFFFFFFFFFF
    return mixed ^ mixed >> 29
