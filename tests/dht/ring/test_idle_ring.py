"""An idle ring sends few maintenance requests, but still reacts to membership changes."""

from __future__ import annotations

from collections import Counter

import pytest
from small_ring import SmallRing, settled

from map_reduce.dht.ring.member import QUIET_PARTNERS, QUIET_ROUNDS, RingMember
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.messages import GetNeighbours, Gossip, Message, Ping
from map_reduce.messages.identifiers import Address


def run_round(ring: SmallRing) -> dict[RingMember, list[Ask]]:
    """Run a maintenance round, and return the requests that each member sent.

    Receivers record each request as a contact with its sender.
    """
    sent = {}
    for member in ring.up.values():
        ring.now += 0.5 / len(ring.up)

        def ask(request: Ask, sender: RingMember = member) -> Message:
            if (peer := ring.up.get(request.address)) is not None:
                peer.record_contact(sender.me)
            return ring.ask(request)

        ring.asked.clear()
        perform(member.maintain(), ask)
        sent[member] = list(ring.asked)
    return sent


def idle_ring(size: int) -> SmallRing:
    ring = settled(Address("node", port) for port in range(1, size + 1))
    for _ in range(20):
        run_round(ring)
    return ring


@pytest.mark.parametrize("size", [5, 20])
def test_idle_member_sends_few_requests_and_only_to_successors(size: int) -> None:
    ring = idle_ring(size)
    rounds = [run_round(ring) for _ in range(QUIET_ROUNDS * QUIET_PARTNERS)]
    for member in ring.up.values():
        asks = [ask for sent in rounds for ask in sent[member]]
        kinds = Counter(type(ask.message) for ask in asks)
        assert kinds == {GetNeighbours: len(rounds), Gossip: QUIET_PARTNERS}
        assert {ask.peer for ask in asks} == set(member.successors)


def test_unresponsive_predecessor_is_pinged_and_suspected() -> None:
    ring = idle_ring(5)
    member = list(ring.up.values())[-1]
    assert member.predecessor is not None
    del ring.up[member.predecessor.address]
    assert Ask(member.predecessor, Ping()) in run_round(ring)[member]
    assert member.is_suspected(member.predecessor)


def test_idle_gossip_restores_member_missing_from_view() -> None:
    ring = idle_ring(20)
    member = next(iter(ring.up.values()))
    far = member.acquaintances.view()[10]
    member.acquaintances.forget(far)
    for _ in range(QUIET_ROUNDS):
        run_round(ring)
    assert far in member.acquaintances.view()
