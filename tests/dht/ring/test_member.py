"""The Chord protocol of one member, in small rings."""

from __future__ import annotations

import pytest
from small_ring import SmallRing, settled

from map_reduce.dht.ring.invariants import compare_with_ideal, find_violations, is_ideal
from map_reduce.dht.ring.member import MemberStatus
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Refused, Unreachable
from map_reduce.messages import Busy, Done, GetNeighbours, Neighbours, Notify, Ping, Pong, Rejected
from map_reduce.messages.identifiers import Address
from simulation.ring.world import in_ring_order

ADDRESSES = in_ring_order(6)
A, B, C, D, *_ = ADDRESSES


def test_single_member_owns_all_identifiers() -> None:
    member = SmallRing().begin(A)
    assert member.alone
    assert member.predecessor == member.me
    assert all(member.owns(address.identifier) for address in ADDRESSES)


@pytest.mark.parametrize("size", range(2, 7))
def test_joins_preserve_invariants_and_converge_to_ideal_ring(size: int) -> None:
    ring = SmallRing(successors_max=4)
    ring.begin(A)
    for address in ADDRESSES[1:size]:
        ring.join(address, A)
        assert find_violations(ring.state()) == []
        ring.rounds(1)
        assert find_violations(ring.state()) == []
    ring.rounds(size + 2)
    assert compare_with_ideal(ring.state(), 4) == []


def test_every_identifier_has_exactly_one_owner() -> None:
    ring = settled(ADDRESSES)
    for address in ADDRESSES:
        owners = [m for m in ring.up.values() if m.owns(address.identifier)]
        assert [m.me.address for m in owners] == [address]


def test_every_member_finds_owner_of_every_identifier() -> None:
    ring = settled(ADDRESSES, successors_max=2, view_max=2)
    for member in ring.up.values():
        for address in ADDRESSES:
            owner, *_ = perform(member.lookup(address.identifier), ring.ask)
            assert owner == ring.owner(address.identifier)


def test_join_through_unreachable_member_fails() -> None:
    ring = SmallRing()
    with pytest.raises(Unreachable, match="b:"):
        ring.join(A, B)


def test_join_is_rejected_while_predecessor_stays_busy() -> None:
    ring = settled([A, C])
    stabilize = ring.up[A].stabilize()
    next(stabilize)
    with pytest.raises(Refused, match="busy"):
        ring.join(B, A)
    stabilize.close()
    perform(ring.up[B].join([A]), ring.ask)


def test_member_responds_to_pings_while_stabilizing() -> None:
    ring = settled([A, B])
    member = ring.up[A]
    stabilize = member.stabilize()
    next(stabilize)
    assert member.handle(GetNeighbours()) == Busy()
    assert member.handle(Ping()) == Pong(member.me)
    assert list(member.stabilize()) == [], "one at a time"
    stabilize.close()
    assert isinstance(member.handle(GetNeighbours()), Neighbours)


def test_node_outside_ring_has_no_neighbours_and_rejects_notify() -> None:
    member = SmallRing().new(A)
    assert member.handle(GetNeighbours()) == Neighbours(member.me, None, ())
    assert isinstance(member.handle(Notify(SmallRing().new(B).me)), Rejected)


def test_successor_is_dropped_only_after_being_declared_dead() -> None:
    ring = settled([A, B, C])
    del ring.up[B]
    ring.rounds(4)
    assert ring.up[A].successor.address == B, "silent for two seconds"
    ring.rounds(12)
    assert ring.up[A].successor.address == C
    assert is_ideal(ring.state(), 4)


def test_restarted_member_rejoins_without_waiting_for_timeout() -> None:
    ring = settled([A, B, C])
    old = ring.up.pop(B).me
    ring.join(B, A)
    ring.rounds(4)
    assert is_ideal(ring.state(), 4)
    assert ring.up[A].is_believed_dead(old)


def test_ring_heals_quickly_after_graceful_leave() -> None:
    ring = settled([A, B, C])
    leaver = ring.up[B]
    perform(leaver.leave(), ring.ask)
    assert leaver.standing is MemberStatus.LEFT
    del ring.up[B]
    ring.rounds(3)
    assert is_ideal(ring.state(), 4)


def test_notify_from_departed_member_is_rejected() -> None:
    ring = settled([A, B])
    perform(ring.up[B].leave(), ring.ask)
    assert isinstance(ring.up[A].handle(Notify(ring.up[B].me)), Rejected)


def test_survivor_of_two_member_ring_continues_alone() -> None:
    ring = settled([A, B])
    del ring.up[B]
    ring.rounds(16)
    assert ring.up[A].alone
    assert ring.up[A].owns(B.identifier)


def test_survivor_of_three_member_ring_stops_serving_if_both_peers_vanish() -> None:
    ring = settled([A, B, C])
    del ring.up[B], ring.up[C]
    ring.rounds(40)
    last = ring.up[A]
    assert last.cut_off
    assert not last.is_serving
    assert not last.owns(A.identifier)
    with pytest.raises(Unreachable, match=f"cut off.* Start {B} and {C} again"):
        ring.join(D, A)
    # Restart one peer at its old address, so that only one peer is unaccounted for.
    restarted = ring.new(B)
    ring.rounds(4)
    assert last.alone
    perform(restarted.join([A]), ring.ask)
    ring.rounds(4)
    assert is_ideal(ring.state(), 4)


def test_last_member_continues_alone_after_both_peers_leave_gracefully() -> None:
    ring = settled([A, B, C])
    for address in (B, C):
        perform(ring.up[address].leave(), ring.ask)
        del ring.up[address]
    ring.rounds(3)
    assert ring.up[A].alone


def test_late_message_does_not_restore_departed_member() -> None:
    ring = settled([A, B, C])
    left = ring.up[B].me
    perform(ring.up[B].leave(), ring.ask)
    del ring.up[B]
    ring.rounds(1)
    ring.up[A].record_contact(left)
    assert left not in ring.up[A].acquaintances.view()


def test_isolated_member_recovers_when_peers_respond_again() -> None:
    ring = settled([A, B, C])
    away = {address: ring.up.pop(address) for address in (B, C)}
    ring.rounds(40)
    assert ring.up[A].cut_off
    ring.up |= away
    ring.rounds(10, reunite=True)
    assert is_ideal(ring.state(), 4)
    assert not ring.up[A].cut_off


def test_partitioned_rings_merge_after_reconnecting() -> None:
    ring = settled(ADDRESSES[:4])
    halves = ({A, C}, {B, D})
    everybody = dict(ring.up)
    # Run each side of the network partition in isolation.
    for half in halves:
        ring.up = {address: m for address, m in everybody.items() if address in half}
        ring.rounds(40)
        assert is_ideal(ring.state(), 4)
    ring.up = everybody
    assert find_violations(ring.state()), "two rings"
    ring.rounds(20, reunite=True)
    assert compare_with_ideal(ring.state(), 4) == []


def test_member_that_discovers_other_ring_learns_successor_immediately() -> None:
    ring = settled([C, A])
    away = ring.up.pop(A)
    ring.rounds(40)
    successor = ring.join(B, C).me
    ring.rounds(4)
    assert successor not in away.acquaintances.view()
    perform(away.merge_separate_rings(), ring.ask)
    assert successor in away.acquaintances.view()


def test_ring_recovers_if_member_dies_right_after_joining() -> None:
    ring = SmallRing()
    first = ring.begin(A)
    joiner = ring.join(B, A)
    perform(joiner.stabilize(), ring.ask)
    assert first.predecessor == joiner.me
    del ring.up[B]
    ring.rounds(1)
    assert first.predecessor == joiner.me, "it can be back at any moment"
    ring.rounds(15)
    assert first.owns(B.identifier)
    assert is_ideal(ring.state(), 4)


def test_predecessor_is_replaced_only_if_dead_or_candidate_is_closer() -> None:
    ring = settled([A, C])
    c = ring.up[C]
    a, b = ring.up[A].me, ring.new(B).me
    assert c.handle(Notify(b)) == Done()
    assert c.predecessor == b
    c.handle(Notify(a))
    assert c.predecessor == b, "a is farther away, and b is alive"
    c.detector.left(b)
    c.handle(Notify(a))
    assert c.predecessor == a


def test_member_becomes_stable_a_few_rounds_after_join() -> None:
    ring = SmallRing()
    ring.begin(A)
    ring.join(B, A)
    ring.rounds(1)
    assert not ring.up[A].settled
    ring.rounds(4)
    assert ring.up[A].settled


def test_member_list_is_none_if_it_might_be_incomplete() -> None:
    ring = settled([A, B, C, D])
    for member in ring.up.values():
        named = member.members()
        assert named is not None
        assert named[0] == member.me
        assert {m.address for m in named} == {A, B, C, D}
    joiner = ring.new(Address("outside", 1))
    assert joiner.members() is None
    small = settled([A, B, C, D], view_max=3)
    assert small.up[A].members() is None, "there may be more"


def test_contacts_include_members_and_seeds() -> None:
    ring = settled([A, B, C])
    gone = Address("gone", 1)
    ring.up[A].acquaintances.remember_seeds([gone])
    assert set(ring.up[A].contacts()) == {B, C, gone}


def test_probe_pings_suspected_successor_and_clears_suspicion() -> None:
    ring = settled(ADDRESSES)
    member = ring.up[A]
    suspect = member.successors[0]
    member.detector.failed(suspect)
    ring.asked.clear()
    perform(member.probe(), ring.ask)
    assert Ask(suspect, Ping()) in ring.asked
    assert not member.is_suspected(suspect)
