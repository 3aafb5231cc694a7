"""The members outside its successor list that a member can still contact.

Two memories heal failures that the list alone cannot:

- the **view** (``view.py``): the known members of the ring. Stabilize adopts the nearest live one
  between itself and its successor, which undoes every wrong drop;
- the **remembered**: a few addresses of dropped members, and the seeds. Asking them regularly
  reunites two halves of the ring after a partition.

Nothing in here is trusted: a member is adopted only once it has answered itself.
"""

from __future__ import annotations

from collections.abc import Iterable

from map_reduce.dht.ring.view import MEMBERS_MAX, MembershipView
from map_reduce.messages.identifiers import Address, Member

REMEMBERED_MAX = 8
"""Remembered dropped members, at most; the same for seeds."""

GOLDEN_RATIO = 0.6180339887498949
"""Steps of this part of a list soon come near every place in it, and repeat none for long."""


class Acquaintances:
    """The view of one member, and the addresses that it remembers."""

    def __init__(self, me: Member, members_max: int = MEMBERS_MAX) -> None:
        self._me = me
        self.members = MembershipView(me, members_max)
        self._dropped: dict[Address, None] = {}
        self._seeds: dict[Address, None] = {}
        self._remembered_index = 0
        self._step = me.identifier & 0xFFFF  # each member visits the others in a different order

    def view(self) -> tuple[Member, ...]:
        """The members of the view, nearest clockwise first."""
        return self.members.living()

    def learn(self, members: Iterable[Member]) -> None:
        """Note members that another member named; the latest incarnation of an address stays."""
        self.members.learn(members)

    def forget(self, member: Member) -> None:
        self.members.forget(member)

    def next_partner(self) -> Member | None:
        """The next member of the view to gossip with, in an order that looks random."""
        if not (living := self.members.living()):
            return None
        self._step += 1
        return living[int(self._step * GOLDEN_RATIO * len(living)) % len(living)]

    def remember_dropped(self, member: Member) -> None:
        _remember(self._dropped, member.address)

    def remember_seeds(self, seeds: Iterable[Address]) -> None:
        for seed in seeds:
            if seed != self._me.address:
                _remember(self._seeds, seed)

    def remembered(self) -> tuple[Address, ...]:
        return tuple(dict.fromkeys((*self._dropped, *self._seeds)))

    def are_remembered_in_view(self) -> bool:
        """Whether all remembered addresses are of living members, so that none leads to a ring that
        candidate injection would not find."""
        return set(self.remembered()) <= {member.address for member in self.view()}

    def next_remembered(self) -> Address | None:
        if not (remembered := self.remembered()):
            return None
        self._remembered_index += 1
        return remembered[self._remembered_index % len(remembered)]


def _remember(addresses: dict[Address, None], address: Address) -> None:
    addresses.pop(address, None)
    addresses[address] = None
    if len(addresses) > REMEMBERED_MAX:
        del addresses[next(iter(addresses))]
