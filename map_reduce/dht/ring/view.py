"""The membership view: the members that one member knows, kept current by gossip.

In rings of up to ``members_max`` (1024), every member knows nearly all others. So a lookup usually
asks the owner at once, and only larger rings need fingers (Gupta, Liskov and Rodrigues, NSDI 2004:
in such rings, full membership is nearly free). Everything in here is a **hint**: the owner itself
confirms a lookup, and a member is adopted only once it has answered itself.

**Sightings.** A :class:`Sighting` has a member's incarnation, a *version*, and whether it is gone.
Of two sightings, the higher incarnation counts; then the higher version; then "gone". So a member
that believes another one dead says "gone" with the version that it knows. "Not gone" with the next
version refutes that, everywhere and for good (SWIM, section 4.2, which calls the version
incarnation). A member that learns that it is called gone says this. Members that hear from it
directly have the same proof, and say it too. A sighting tells since when the member was silent, and
members that heard from it later do not believe it.

**How sightings spread.** Each round, every member has an exchange with another one, in an order
that visits all and differs from member to member. The asker sends its *news*: recent changes, each
at most about 3 log2 N times, and a digest for each sixteenth of the circle. The other member
answers with its own news and all that it knows of the sixteenths whose digests differ. So a change
spreads as an epidemic in a few rounds, and digests find what the epidemic misses. Beyond
``members_max``, views differ by nature and there are no digests. Then the answer has the nearest
members, which are near the asker, too. While nothing changes, exchanges are rare (``member.py``).

    a ──news, digests──▶ b        a ◀──news, what differs── b

**Tombstones.** The last ``TOMBSTONES_MAX`` gone members are remembered, so that uninformed members
do not bring them back. If one comes back all the same, the next request finds it dead.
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
"""Members in the view: the nearest clockwise are kept."""

TOMBSTONES_MAX = 256

SECTORS = 16
"""Equal parts of the circle, each with its own digest."""

SECTOR_BITS = RING_BITS - SECTORS.bit_length() + 1
"""Bits of an identifier within one sector."""

NEWS_MAX = 32
"""Sightings in the news of one message."""

ANSWER_MAX = 256
"""Sightings in one answer, besides the news."""

NEAREST_SENT = 16
"""Sightings in an answer without digests: the nearest clockwise."""

FRESH_TRANSMISSIONS = 4
"""News that was sent less often is *fresh*: it is worth more exchanges per round."""

AROUND_MAX = 16
"""Members on each side of a target that :meth:`MembershipView.around` names."""


class _Tombstone(NamedTuple):
    """A member that is gone, since when it was silent by this process's clock, and whether it said
    that it leaves."""

    member: Member
    version: int
    since_s: float
    left: bool = False


class MembershipView:
    """The view of one member, without that member itself.

    Args:
        members_max: most members in the view; in larger rings, the nearest clockwise.
    """

    def __init__(self, me: Member, members_max: int = MEMBERS_MAX) -> None:
        self._me = me
        self._here = me.identifier
        self.members_max = members_max
        self._living: list[Member] = []  # nearest clockwise first
        self._distances: list[int] = []  # of each living member
        self._sightings: list[Sighting] = []  # of each living member
        self._by_address: dict[Address, Sighting] = {}  # the same sightings
        self._tombstones: dict[Address, _Tombstone] = {}  # the latest last
        self._forgotten: dict[Address, tuple[Member, int]] = {}
        self._digests = [0] * SECTORS
        self._news = {me.address: 0}  # how often each was sent; the latest change last
        self._living_tuple: tuple[Member, ...] | None = None
        self.version = 0
        """The owner's version: how often it refuted that it is gone."""

    def living(self) -> tuple[Member, ...]:
        """The members not known to be gone, nearest clockwise first."""
        if self._living_tuple is None:
            self._living_tuple = tuple(self._living)
        return self._living_tuple

    @property
    def is_full(self) -> bool:
        """Whether the ring can be larger than the view."""
        return len(self._living) >= self.members_max

    @property
    def has_news(self) -> bool:
        return bool(self._news)

    @property
    def has_fresh_news(self) -> bool:
        return any(
            transmissions < FRESH_TRANSMISSIONS for transmissions in reversed(self._news.values())
        )

    def around(self, target: Identifier) -> list[Member]:
        """The nearest members on each side of the target, in ring order, not beyond the owner."""
        at = bisect_left(self._distances, distance(self._here, target))
        return self._living[max(0, at - AROUND_MAX) : at + AROUND_MAX]

    def clockwise_from(self, start: Identifier) -> Iterator[Member]:
        """All members in ring order, beginning with the first one at or behind the start."""
        at = bisect_left(self._distances, distance(self._here, start))
        return chain(islice(self._living, at, None), islice(self._living, at))

    def is_gone(self, member: Member) -> bool:
        """Whether this incarnation is said to be gone."""
        if not self._tombstones:
            return False
        tombstone = self._tombstones.get(member.address)
        return tombstone is not None and tombstone.member == member

    def has_left(self, member: Member) -> bool:
        """Whether this incarnation is said to have left in order."""
        return self.is_gone(member) and self._tombstones[member.address].left

    def learn(self, members: Iterable[Member]) -> None:
        """Add members that another member named. This is no proof of life: tombstones stay."""
        for member in members:
            known = self._by_address.get(member.address)
            if known is not None and known.member.incarnation >= member.incarnation:
                continue
            tombstone = self._tombstones.get(member.address)
            if tombstone is None or tombstone.member.incarnation < member.incarnation:
                self._add_living(member, self._version_before(member))

    def forget(self, member: Member) -> None:
        """Remove the member without saying that it is gone. Its incarnation and version are
        remembered, so that refuted sightings are not believed again."""
        known = self._by_address.get(member.address)
        if known is not None and known.member == member:
            self._forgotten.pop(member.address, None)
            self._forgotten[member.address] = member, known.version
            if len(self._forgotten) > TOMBSTONES_MAX:
                del self._forgotten[next(iter(self._forgotten))]
            self._remove(self._index_of(member))
            self._news.pop(member.address, None)

    def gone(self, member: Member, since_s: float, *, left: bool = False) -> None:
        """The member died or ``left``; ``since_s`` is when it was first found silent."""
        known = self.sighting(member.address, 0.0)
        version = self._version_before(member)
        if known is not None and known.member == member:
            version = known.version
        if self._add_tombstone(_Tombstone(member, version, since_s, left)):
            self._add_news(member.address)

    def _version_before(self, member: Member) -> int:
        """The version of this incarnation when it was forgotten, or 0."""
        forgotten, version = self._forgotten.get(member.address, (None, 0))
        return version if forgotten == member else 0

    def _was_later(self, address: Address, rank: tuple[int, int, bool]) -> bool:
        """Whether a later incarnation or version was known when the address was forgotten."""
        if (forgotten := self._forgotten.get(address)) is None:
            return False
        member, version = forgotten
        return rank < (member.incarnation, version, False)

    def note_alive(self, member: Member, now_s: float) -> None:
        """The member sent a message: refute what is said about an earlier silence."""
        tombstone = self._tombstones.get(member.address)
        if tombstone is not None and tombstone.member == member and tombstone.since_s < now_s:
            self._add_living(member, tombstone.version + 1)
            self._add_news(member.address)

    def merge(
        self,
        sightings: Iterable[Sighting],
        now_s: float,
        heard_s: Callable[[Member], float | None],
        *,
        news: bool,
    ) -> list[Member]:
        """Take over sightings; return the members that are thereby refuted to be gone.

        Args:
            heard_s: when this member last heard from another one itself.
            news: whether to pass the sightings on to others.
        """
        refuted: list[Member] = []
        for received in sightings:
            address = received.member.address
            known = self._by_address.get(address)
            if known is received:
                continue  # the usual case
            known = known or self.sighting(address, now_s)
            if known is not None and _rank(known) >= _rank(received):
                if known.gone and not received.gone:
                    self._add_news(address)  # another member has not heard of it yet
                continue
            if address == self._me.address:
                if received.member == self._me:  # this member is called gone
                    self.version = received.version + 1
                    refuted.append(self._me)
                    self._add_news(address)
                continue
            version = received.version
            since_s = now_s - received.silent_s * (1 - CLOCK_ERROR)
            at_s = heard_s(received.member) if received.gone else None
            if received.gone and (at_s is None or at_s <= since_s):
                changed = self._add_tombstone(
                    _Tombstone(received.member, version, since_s, received.left)
                )
            else:
                changed = self._add_living(received.member, version + received.gone)
                if version + received.gone:
                    refuted.append(received.member)
            if changed and (news or received.gone):
                self._add_news(address)
        return refuted

    def clear_news(self) -> None:
        """Forget all news: other members know everything already."""
        self._news.clear()

    def news(self, now_s: float) -> tuple[Sighting, ...]:
        """The latest changes, to be sent to one more member."""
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
        """Digests of each sector's living members and the owner; empty if the view is full."""
        if self.is_full:
            return ()
        digests = list(self._digests)
        digests[_sector(self._me)] ^= _digest(self._me, self.version)
        return tuple(digests)

    def differing(
        self, digests: Sequence[int], asker: Member | None, now_s: float
    ) -> tuple[Sighting, ...]:
        """All sightings of the sectors whose digests differ from this view's, or, without digests,
        of the nearest members; also that the asker is gone, if that is said."""
        wanted: list[Sighting] = []
        if asker is not None and self.is_gone(asker):
            wanted.append(_make_gone_sighting(self._tombstones[asker.address], now_s))
        mine = self.digests()
        if mine and len(digests) == SECTORS and digests != mine:
            differ = [theirs != ours for theirs, ours in zip(digests, mine, strict=True)]
            wanted += self._sightings_in(differ, now_s)
        elif not mine or not digests:
            wanted += self._sightings[:NEAREST_SENT]
        return tuple(wanted[:ANSWER_MAX])

    def sighting(self, address: Address, now_s: float) -> Sighting | None:
        if address == self._me.address:
            return Sighting(self._me, self.version, False, 0.0)
        if (tombstone := self._tombstones.get(address)) is not None:
            return _make_gone_sighting(tombstone, now_s)
        return self._by_address.get(address)

    def _sightings_in(self, wanted: Sequence[bool], now_s: float) -> list[Sighting]:
        """The owner, the living and the gone in those sectors; stops at ``ANSWER_MAX``."""
        mine = _sector(self._me)
        sightings = [Sighting(self._me, self.version, False, 0.0)] if wanted[mine] else []
        begin = 0
        for number in range(mine + 1, mine + SECTORS + 1):  # the rest of ``mine`` comes last
            end = bisect_left(self._distances, (number << SECTOR_BITS) - self._here)
            if wanted[(number - 1) % SECTORS]:
                sightings += self._sightings[begin:end]
            begin = end
        if wanted[mine]:
            sightings += self._sightings[begin:]
        if len(sightings) < ANSWER_MAX:
            gone = (t for t in self._tombstones.values() if wanted[_sector(t.member)])
            sightings += (_make_gone_sighting(tombstone, now_s) for tombstone in gone)
        return sightings

    def _add_news(self, address: Address) -> None:
        self._news.pop(address, None)
        self._news[address] = 0

    def _index_of(self, member: Member) -> int:
        """The index among the living of a member at this address."""
        return bisect_left(self._distances, distance(self._here, member.identifier))

    def _add_living(self, member: Member, version: int) -> bool:
        """Add the member unless a later incarnation or version is known; return whether it did."""
        known = self.sighting(member.address, 0.0)
        rank = (member.incarnation, version, False)
        if (known is not None and _rank(known) >= rank) or self._was_later(member.address, rank):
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
        sighting = _make_living_sighting(member, version)
        self._sightings.insert(at, sighting)
        self._by_address[member.address] = sighting
        self._toggle_digest(member, version)
        if len(self._living) > self.members_max:
            self._remove(len(self._living) - 1)
        return True

    def _add_tombstone(self, tombstone: _Tombstone) -> bool:
        """Add it unless a later incarnation or version is known; return whether it did."""
        address = tombstone.member.address
        known = self.sighting(address, 0.0)
        rank = (tombstone.member.incarnation, tombstone.version, True)
        if (known is not None and _rank(known) >= rank) or self._was_later(address, rank):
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
        """Add the member to the digest, or remove it: XOR does both."""
        self._digests[_sector(member)] ^= _digest(member, version)
        self._living_tuple = None


@lru_cache(maxsize=1 << 17)
def _make_living_sighting(member: Member, version: int) -> Sighting:
    """A shared sighting: many views hold the same object, which makes comparing it quick."""
    return Sighting(member, version, False, 0.0)


def _make_gone_sighting(tombstone: _Tombstone, now_s: float) -> Sighting:
    silent_s = max(0.0, now_s - tombstone.since_s)
    return Sighting(tombstone.member, tombstone.version, True, silent_s, tombstone.left)


def _rank(sighting: Sighting) -> tuple[int, int, bool]:
    """Order of two sightings of one address: the higher one counts."""
    return sighting.member.incarnation, sighting.version, sighting.gone


def _sector(member: Member) -> int:
    return member.identifier >> SECTOR_BITS


def _digest(member: Member, version: int) -> int:
    """64 bits that differ between members, incarnations and versions."""
    mixed = member.identifier + member.incarnation * 0x9E3779B97F4A7C15
    mixed = (mixed + version * 0xC2B2AE3D27D4EB4F) & 0xFFFFFFFFFFFFFFFF
    return mixed ^ mixed >> 29
