"""Tracks the peers that a member can contact in addition to its successor list.

Two collections allow recovery from failures that the successor list alone cannot repair:

- The **view** (``view.py``) holds the known members of the ring. Stabilization adopts the nearest
  live member that precedes the current successor, which restores members dropped by mistake.
- The **remembered addresses** are the seeds and a few dropped members. Contacting them regularly
  reunites the two halves of a ring after a network partition.

None of this information is trusted: a member is adopted only after it has responded itself.
"""

from __future__ import annotations

from collections.abc import Iterable

from map_reduce.dht.ring.view import MEMBERS_MAX, MembershipView
from map_reduce.messages.identifiers import Address, Member

REMEMBERED_MAX = 8
"""Maximum number of dropped members to remember. The same limit applies to seeds."""

GOLDEN_RATIO = 0.6180339887498949
"""Distance between consecutive gossip partners, as a fraction of the member list's length.

The golden ratio spreads the chosen partners evenly over the list.
"""


class KnownPeers:
    """A member's membership view, plus the addresses of its seeds and of dropped members."""

    def __init__(self, me: Member, members_max: int = MEMBERS_MAX) -> None:
        self._me = me
        self.members = MembershipView(me, members_max)
        self._dropped: dict[Address, None] = {}
        self._seeds: dict[Address, None] = {}
        self._remembered_index = 0
        # Start at a member-specific offset, so that members visit their peers in different orders.
        self._step = me.identifier & 0xFFFF

    def view(self) -> tuple[Member, ...]:
        """Return the live members of the view, in clockwise order from this member."""
        return self.members.list_live_members()

    def learn(self, members: Iterable[Member]) -> None:
        """Add members that a peer has reported. The latest incarnation of each address wins."""
        self.members.learn(members)

    def forget(self, member: Member) -> None:
        self.members.forget(member)

    def next_partner(self) -> Member | None:
        """Return the next member to gossip with, in a pseudo-random order."""
        if not (living := self.members.list_live_members()):
            return None
        self._step += 1
        return living[int(self._step * GOLDEN_RATIO * len(living)) % len(living)]

    def remember_dropped(self, member: Member) -> None:
        _add_recent_address(self._dropped, member.address)

    def remember_seeds(self, seeds: Iterable[Address]) -> None:
        for seed in seeds:
            if seed != self._me.address:
                _add_recent_address(self._seeds, seed)

    def list_remembered_addresses(self) -> tuple[Address, ...]:
        return tuple(dict.fromkeys((*self._dropped, *self._seeds)))

    def all_remembered_peers_in_view(self) -> bool:
        """Return whether every remembered address belongs to a live member of the view.

        If so, these addresses cannot lead to any ring that candidate injection would miss.
        """
        return set(self.list_remembered_addresses()) <= {member.address for member in self.view()}

    def next_remembered_address(self) -> Address | None:
        if not (remembered := self.list_remembered_addresses()):
            return None
        self._remembered_index += 1
        return remembered[self._remembered_index % len(remembered)]


def _add_recent_address(addresses: dict[Address, None], address: Address) -> None:
    addresses.pop(address, None)
    addresses[address] = None
    if len(addresses) > REMEMBERED_MAX:
        del addresses[next(iter(addresses))]
