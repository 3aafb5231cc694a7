"""A single-threaded test ring, with synchronous requests and a manual clock."""

from __future__ import annotations

from collections.abc import Iterable

from map_reduce.dht.ring.invariants import RingStates, index_by_member
from map_reduce.dht.ring.member import RingMember
from map_reduce.dht.ring.view import MEMBERS_MAX
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import NotListening
from map_reduce.messages import Message
from map_reduce.messages.identifiers import Address, Identifier, Member, distance
from simulation.ring.judge import neighbours_snapshot


class SmallRing:
    """A ring of in-memory members. Remove a member from ``up`` to make it unreachable."""

    def __init__(self, successors_max: int = 4, view_max: int = MEMBERS_MAX) -> None:
        self.view_max = view_max
        self.successors_max = successors_max
        self.now = 0.0
        self.up: dict[Address, RingMember] = {}
        self.asked: list[Ask] = []
        self._incarnation = 0

    def new(self, address: Address, kind: type[RingMember] = RingMember) -> RingMember:
        self._incarnation += 1
        member = kind(
            Member(address, self._incarnation),
            now_s=lambda: self.now,
            successors_max=self.successors_max,
            view_max=self.view_max,
            dead_after_s=5.0,
        )
        self.up[address] = member
        return member

    def ask(self, ask: Ask) -> Message:
        self.asked.append(ask)
        peer = self.up.get(ask.address)
        if peer is None:
            raise NotListening(f"{ask.address} does not answer")
        reply = peer.handle(ask.message)
        assert reply is not None
        return reply

    def begin(self, address: Address) -> RingMember:
        member = self.new(address)
        member.create()
        return member

    def join(self, address: Address, *seeds: Address) -> RingMember:
        member = self.new(address)
        perform(member.join(seeds), self.ask)
        return member

    def rounds(self, number: int = 1, *, reunite: bool = False) -> None:
        """Run maintenance rounds on all members, advancing the clock by 0.5 s before each."""
        for _ in range(number):
            self.now += 0.5
            for member in list(self.up.values()):
                for step in (member.stabilize, member.probe, member.fix_finger):
                    perform(step(), self.ask)
                if reunite:
                    perform(member.merge_separate_rings(), self.ask)

    def state(self) -> RingStates:
        return index_by_member(
            [neighbours_snapshot(member) for member in self.up.values() if member.joined]
        )

    def owner(self, target: Identifier) -> Member:
        """Find the owner by brute force, as a reference for lookups."""
        return min((m.me for m in self.up.values()), key=lambda m: distance(target, m.identifier))


def settled(
    addresses: Iterable[Address], successors_max: int = 4, view_max: int = MEMBERS_MAX
) -> SmallRing:
    """Return a stabilized ring with members at these addresses."""
    ring = SmallRing(successors_max, view_max)
    first, *others = addresses
    ring.begin(first)
    for address in others:
        ring.join(address, first)
        ring.rounds(2)
    ring.rounds(len(others) + 2)
    return ring
