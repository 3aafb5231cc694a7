"""The rules of a successor list."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from map_reduce.dht.ring.successors import covers_whole_ring, truncate_successors
from map_reduce.messages.identifiers import Address, Member, distance
from simulation.ring.world import in_ring_order

MEMBERS = [Member(address, 1) for address in in_ring_order(8)]
A, B, C, D, *_ = MEMBERS

members = st.sampled_from(MEMBERS)


def test_successor_list_stops_before_owner() -> None:
    assert truncate_successors(A, B, (C, D, A, B), 16) == (B, C, D)


def test_successor_list_stops_before_old_incarnation_of_owner() -> None:
    assert truncate_successors(A, B, (C, Member(A.address, 0), D), 16) == (B, C)


def test_successor_list_is_truncated_to_maximum_length() -> None:
    assert truncate_successors(A, B, (C, D), 2) == (B, C)


def test_out_of_order_successors_are_dropped() -> None:
    assert truncate_successors(A, C, (B, D), 16) == (C,)
    assert truncate_successors(A, B, (B, C), 16) == (B,)


@given(members, members, st.lists(members), st.integers(1, 6))
def test_successor_list_is_always_ordered_bounded_and_excludes_owner(
    owner: Member, head: Member, rest: list[Member], length_max: int
) -> None:
    if head == owner:
        return
    chain = truncate_successors(owner, head, rest, length_max)
    ways = [distance(owner.identifier, member.identifier) for member in chain]
    assert ways == sorted(set(ways))
    assert owner not in chain
    assert chain == (head, *rest)[: len(chain)]
    assert len(chain) <= length_max


def test_successor_list_covers_ring_if_it_wraps_around_to_owner() -> None:
    assert covers_whole_ring(A, B, (C, A))
    assert covers_whole_ring(A, B, (A,))
    assert not covers_whole_ring(A, B, (C, D))
    assert not covers_whole_ring(A, C, (B, A))
    assert not covers_whole_ring(A, B, ())
    assert covers_whole_ring(Member(Address("a", A.address.port), 2), B, (A,))
