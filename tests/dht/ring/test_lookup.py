"""Lookups find the owner, even if members along the route are dead."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from small_ring import SmallRing, settled

from map_reduce.dht.ring.lookup import ASKS_MAX, LISTED_FAILURES_MAX, lookup
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Unreachable
from map_reduce.messages import Message, Rejected, Route
from map_reduce.messages.identifiers import Address, Identifier, Member, identifier_of
from simulation.ring.world import in_ring_order

ADDRESSES = [Address("node", port) for port in range(24)]


@pytest.fixture(scope="module")
def ring() -> SmallRing:
    ring = settled(ADDRESSES, successors_max=4)
    # Fill the finger tables.
    ring.rounds(20)
    return ring


@pytest.mark.parametrize("size", [1, 2, 3, 5, 9])
def test_member_and_client_lookups_find_correct_owner(size: int) -> None:
    ring = settled(ADDRESSES[:size])
    for key in range(40):
        target = identifier_of(f"key {key}")
        for address, member in ring.up.items():
            assert perform(lookup(target, [address]), ring.ask)[0] == ring.owner(target)
            assert perform(member.lookup(target), ring.ask)[0] == ring.owner(target)


@pytest.mark.parametrize("address", ADDRESSES[:5])
def test_member_owns_its_identifier_but_not_next_identifier(address: Address) -> None:
    ring = settled(ADDRESSES[:5])
    here = address.identifier
    behind = Identifier(here + 1)
    assert perform(lookup(here, [ADDRESSES[0]]), ring.ask)[0].address == address
    assert perform(lookup(behind, [ADDRESSES[0]]), ring.ask)[0] == ring.owner(behind)
    assert perform(lookup(behind, [ADDRESSES[0]]), ring.ask)[0].address != address


def test_lookup_returns_owner_followed_by_successors(ring: SmallRing) -> None:
    owner, *rest = perform(lookup(identifier_of("some key"), [ADDRESSES[0]]), ring.ask)
    assert tuple(rest) == ring.up[owner.address].successors


@pytest.mark.parametrize("rounds", [0, 1, 2])
@pytest.mark.parametrize("size", [3, 5])
def test_lookup_in_new_ring_returns_live_majority_if_one_node_freezes(
    size: int, rounds: int
) -> None:
    """Storing a block requires a live majority among the members that a lookup returns."""
    for victim in ADDRESSES[:size]:
        ring = SmallRing()
        ring.begin(ADDRESSES[0])
        for address in ADDRESSES[1:size]:
            perform(ring.join(address, ADDRESSES[0]).stabilize(), ring.ask)
        ring.rounds(rounds)
        del ring.up[victim]
        ring.rounds(4)
        living = {member.me for member in ring.up.values()}
        for key in range(10):
            for address in ring.up:
                line = perform(lookup(identifier_of(f"key {key}"), [address]), ring.ask)
                assert len(living & {*line}) > len(line) / 2


def test_lookup_with_full_view_needs_at_most_two_requests(ring: SmallRing) -> None:
    for key in range(100):
        ring.asked.clear()
        perform(lookup(identifier_of(f"key {key}"), [ADDRESSES[key % 24]]), ring.ask)
        assert len(ring.asked) <= 2
    assert not any(member.fingers.members() for member in ring.up.values())


@pytest.mark.long
def test_fingers_keep_lookups_short_in_ring_larger_than_view() -> None:
    ring = settled(ADDRESSES, successors_max=4, view_max=5)
    # Fill the finger tables.
    ring.rounds(20)
    asks = []
    for key in range(100):
        ring.asked.clear()
        perform(lookup(identifier_of(f"key {key}"), [ADDRESSES[key % 24]]), ring.ask)
        asks.append(len(ring.asked))
    assert max(asks) <= 6, "the first, half of log2 24, and the owner's confirmation"
    assert any(member.fingers.members() for member in ring.up.values())


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.data())
def test_lookup_routes_around_dead_members(data: st.DataObject) -> None:
    ring = settled(ADDRESSES[:12], successors_max=6)
    dead = data.draw(st.sets(st.sampled_from(ADDRESSES[:12]), max_size=5))
    for address in dead:
        del ring.up[address]
    key = identifier_of(data.draw(st.text()))
    start = data.draw(st.sampled_from(sorted(ring.up)))
    assert perform(lookup(key, [start]), ring.ask)[0] == ring.owner(key)


def test_wrongly_suspected_owner_keeps_its_keys() -> None:
    ring = settled(in_ring_order(4))
    a, b, c, d = ring.up.values()
    for member in (a, c, d):
        member.failed(b.me)
    assert perform(lookup(b.me.identifier, [d.me.address]), ring.ask)[0] == b.me


def test_newly_joined_owner_is_found_through_its_successor() -> None:
    """Member b has joined between a and c. It has notified c, but a does not know about it yet."""
    ring = settled(in_ring_order(4)[::2])
    a, c = ring.up.values()
    b = ring.join(in_ring_order(4)[1], a.me.address)
    perform(b.stabilize(), ring.ask)
    assert a.successor == c.me
    assert perform(lookup(b.me.identifier, [a.me.address]), ring.ask)[0] == b.me


def test_failed_lookup_lists_queried_members_and_their_errors() -> None:
    ring = SmallRing()
    outside = ring.new(Address("outside", 1))
    gone = Address("gone", 2)
    with pytest.raises(Unreachable) as raised:
        perform(lookup(Identifier(7), [gone, outside.me.address]), ring.ask)
    text = str(raised.value)
    assert "; gone:2 does not answer" in text
    assert "; outside:1 is not in the ring" in text


def test_lookup_without_addresses_raises_clear_error() -> None:
    with pytest.raises(Unreachable, match="no address is known"):
        perform(lookup(Identifier(7), []), SmallRing().ask)


def test_lookup_terminates_despite_endless_bogus_routes() -> None:
    """Every response redirects the lookup to new members, and never to an owner."""
    asked: list[Address] = []

    def ask(ask: Ask) -> Message:
        asked.append(ask.address)
        return Route(False, tuple(Member(Address(f"x{len(asked)}", p), 1) for p in range(4)))

    with suppress(Unreachable):
        perform(lookup(Identifier(7), [Address("first", 1)]), ask)
    assert len(asked) <= ASKS_MAX
    assert len(set(asked)) == len(asked), "nobody is asked twice"


def test_non_route_reply_counts_as_failure() -> None:
    with pytest.raises(Unreachable, match="not today"):
        perform(lookup(Identifier(7), [Address("a", 1)]), lambda _: Rejected("not today"))


def test_lookup_error_truncates_long_list_of_failed_members() -> None:
    gone = [Address("gone", port) for port in range(1, 21)]
    with pytest.raises(Unreachable, match=rf"; and {20 - LISTED_FAILURES_MAX} more") as caught:
        perform(lookup(identifier_of("some key"), gone), SmallRing().ask)
    assert str(caught.value).count("gone:") == LISTED_FAILURES_MAX
    with pytest.raises(Unreachable) as caught:
        perform(lookup(identifier_of("some key"), gone[:1]), SmallRing().ask)
    assert "more" not in str(caught.value)
