"""The census finds every node, even in a broken ring."""

from __future__ import annotations

from small_ring import SmallRing, settled

from map_reduce.dht.ring.census import census
from map_reduce.dht.ring.invariants import compare_with_ideal, find_violations
from map_reduce.dht.transport.peers import perform
from map_reduce.messages.identifiers import Address
from simulation.real_rings.bootstrap import is_expected_partition
from simulation.ring.world import in_ring_order

ADDRESSES = in_ring_order(12)


def ring_order(addresses):
    return sorted(addresses, key=lambda address: address.identifier)


def test_census_from_any_node_lists_each_member_once_in_ring_order():
    ring = settled(ADDRESSES, successors_max=3)
    for start in ADDRESSES:
        ring.asked.clear()
        found = perform(census([start]), ring.ask)
        assert [place.member.address for place in found.places] == ring_order(ADDRESSES)
        assert len(ring.asked) == len(ADDRESSES)
        assert found.silent == ()
        assert compare_with_ideal(found.ring(), 3) == []
        assert found.ring() == ring.state()


def test_node_reached_by_alias_is_counted_once():
    ring = settled(ADDRESSES[:4], successors_max=3)
    name = Address("node", 9000)
    ring.up[name] = ring.up[ADDRESSES[2]]
    found = perform(census([name, ADDRESSES[0]]), ring.ask)
    assert [place.member.address for place in found.places] == ring_order(ADDRESSES[:4])


def test_dead_member_still_in_successor_lists_is_reported_with_reason():
    ring = settled(ADDRESSES, successors_max=4)
    dead = ring.up.pop(ADDRESSES[5]).me
    found = perform(census([Address("gone", 1), ADDRESSES[0]]), ring.ask)
    assert [(each.member, each.why) for each in found.silent] == [(dead, f"{dead} does not answer")]
    assert find_violations(found.ring()) == []
    assert compare_with_ideal(found.ring(), 4)
    ring.rounds(20)
    after = perform(census([ADDRESSES[0]]), ring.ask)
    assert after.silent == ()
    assert compare_with_ideal(after.ring(), 4) == []


def test_old_incarnation_of_restarted_member_is_reported_as_unresponsive():
    ring = settled(ADDRESSES[:4], successors_max=4)
    # Restart the member, without rejoining the ring.
    ring.new(ADDRESSES[2])
    found = perform(census([ADDRESSES[0]]), ring.ask)
    assert [each.why for each in found.silent] == ["it has since been restarted"]
    assert len(found.places) == 4
    assert len(found.ring()) == 3


def test_census_finds_second_ring_through_remembered_address():
    ring = settled(ADDRESSES[:3], successors_max=4)
    other = ring.begin(ADDRESSES[7])
    other.acquaintances.remember_seeds([ADDRESSES[0]])
    found = perform(census([ADDRESSES[7]]), ring.ask)
    assert len(found.places) == 4
    assert any("2 rings" in text for text in find_violations(found.ring()))


def test_isolated_member_is_reported():
    ring = settled(ADDRESSES[:4], successors_max=4)
    for dead in ADDRESSES[1:4]:
        del ring.up[dead]
    ring.rounds(30)
    found = perform(census([ADDRESSES[0]]), ring.ask)
    assert [member.address for member in found.cut_off()] == [ADDRESSES[0]]
    assert found.silent


def test_census_is_empty_if_no_node_responds():
    found = perform(census([ADDRESSES[0]]), SmallRing().ask)
    assert found.places == ()
    assert found.ring() == {}


def test_joiner_with_dead_seed_stays_isolated_until_given_live_address():
    def take_census():
        return perform(census(list(ring.up)), ring.ask)

    seed, stranger, early, late = ADDRESSES[:4]
    ring = SmallRing()
    ring.begin(seed)
    perform(ring.join(early, seed).maintain(), ring.ask)
    ring.join(late, seed)
    unknown = ring.join(stranger, seed)
    del ring.up[seed]
    ring.rounds(70, reunite=True)
    assert take_census().cut_off() == (unknown.me,)
    assert is_expected_partition(take_census(), 4)

    second_ring = ring.begin(ADDRESSES[4])
    assert not is_expected_partition(take_census(), 4)
    del ring.up[second_ring.me.address]

    unknown.acquaintances.remember_seeds([early])
    assert not is_expected_partition(take_census(), 4)
    ring.rounds(20, reunite=True)
    assert compare_with_ideal(take_census().ring(), 4) == []
