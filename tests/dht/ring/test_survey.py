"""A survey lists the members of a ring in order."""

from __future__ import annotations

import pytest
from small_ring import SmallRing, settled

from map_reduce.dht.ring.placement import majority, replica_group
from map_reduce.dht.ring.survey import survey
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Unreachable
from map_reduce.messages.identifiers import Address, Member
from simulation.ring.world import in_ring_order

ADDRESSES = in_ring_order(12)


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 6, 12])
@pytest.mark.parametrize("start", [0, -1])
def test_survey_lists_all_members_clockwise_from_start(size: int, start: int) -> None:
    ring = settled(ADDRESSES[:size], successors_max=4)
    first = start % size
    found = perform(survey([ADDRESSES[:size][start]]), ring.ask)
    expected = ADDRESSES[:size][first:] + ADDRESSES[:size][:first]
    assert tuple(member.address for member in found) == expected


def test_ring_covered_by_one_successor_list_is_surveyed_in_two_requests() -> None:
    ring = settled(ADDRESSES[:5], successors_max=4)
    ring.asked.clear()
    perform(survey([ADDRESSES[0]]), ring.ask)
    assert len(ring.asked) == 2


def test_survey_continues_past_dead_members() -> None:
    ring = settled(ADDRESSES, successors_max=4)
    for dead in (3, 4, 8):
        del ring.up[ADDRESSES[dead]]
    found = perform(survey([Address("gone", 1), ADDRESSES[0]]), ring.ask)
    assert {member.address for member in found} >= set(ring.up)


def test_survey_raises_if_no_member_responds() -> None:
    ring = SmallRing()
    ring.new(ADDRESSES[0])
    with pytest.raises(Unreachable, match=r"; gone:1 does not answer; .* is not in the ring"):
        perform(survey([Address("gone", 1), ADDRESSES[0]]), ring.ask)


def test_replica_group_is_owner_and_next_distinct_successors() -> None:
    a, b, c, d = (Member(address, 1) for address in ADDRESSES[:4])
    assert replica_group((a, b, c, d), 3) == (a, b, c)
    assert replica_group((a, b), 5) == (a, b)
    assert replica_group((a, b, Member(a.address, 0), c), 3) == (a, b, c)


def test_majority_is_more_than_half() -> None:
    assert [majority(n) for n in range(1, 7)] == [1, 2, 2, 3, 3, 4]
