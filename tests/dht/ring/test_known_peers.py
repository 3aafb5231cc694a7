"""The members and addresses that a member remembers besides its successor list."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from map_reduce.dht.ring.known_peers import REMEMBERED_MAX, KnownPeers
from map_reduce.messages.identifiers import Address, Member, distance

VIEW_MAX = 64
ME = Member(Address("me", 1), 1)
CROWD = [
    Member(Address("peer", port), incarnation) for port in range(100) for incarnation in (1, 2)
]


@given(st.lists(st.sampled_from(CROWD), max_size=250))
def test_view_keeps_nearest_members_and_their_latest_incarnations(learnt: list[Member]) -> None:
    acquaintances = KnownPeers(ME, VIEW_MAX)
    acquaintances.learn(learnt)
    latest: dict[Address, Member] = {}
    for member in learnt:
        latest[member.address] = max(member, latest.get(member.address, member))
    nearest = sorted(latest.values(), key=lambda m: distance(ME.identifier, m.identifier))
    places = [m.address for m in acquaintances.view()]
    assert places == [m.address for m in nearest[:VIEW_MAX]]
    if len(latest) <= VIEW_MAX:
        assert acquaintances.view() == tuple(nearest)


def test_member_is_not_in_its_own_view() -> None:
    acquaintances = KnownPeers(ME)
    acquaintances.learn([Member(ME.address, 7)])
    acquaintances.remember_seeds([ME.address])
    assert acquaintances.view() == ()
    assert acquaintances.next_remembered_address() is None


def test_forgetting_old_incarnation_keeps_new_incarnation() -> None:
    acquaintances = KnownPeers(ME)
    early, late = CROWD[:2]
    acquaintances.learn([late])
    acquaintances.forget(early)
    assert acquaintances.view() == (late,)
    acquaintances.forget(late)
    assert acquaintances.view() == ()


def test_remembered_addresses_are_bounded_and_rotate() -> None:
    acquaintances = KnownPeers(ME)
    for member in CROWD[::2]:
        acquaintances.remember_dropped(member)
    seed = Address("seed", 1)
    acquaintances.remember_seeds([seed])
    last = [member.address for member in CROWD[::2][-REMEMBERED_MAX:]]
    assert acquaintances.list_remembered_addresses() == (*last, seed)
    turns = {acquaintances.next_remembered_address() for _ in range(REMEMBERED_MAX + 1)}
    assert turns == {*last, seed}


def test_most_recently_remembered_addresses_are_kept() -> None:
    rng = random.Random(0)
    peers = KnownPeers(ME)
    dropped: list[Address] = []
    seeds: list[Address] = []
    for member in rng.choices(CROWD[:30], k=200):
        if rng.random() < 0.5:
            peers.remember_dropped(member)
            dropped.insert(0, member.address)
        else:
            peers.remember_seeds([ME.address, member.address])
            seeds.insert(0, member.address)
        recent = {a for log in (dropped, seeds) for a in [*dict.fromkeys(log)][:REMEMBERED_MAX]}
        assert sorted(peers.list_remembered_addresses()) == sorted(recent)


def test_remembered_peers_are_in_view_only_if_all_are_live_members() -> None:
    peers = KnownPeers(ME)
    seed, dropped, other = CROWD[:6:2]
    peers.remember_seeds([seed.address])
    peers.remember_dropped(dropped)
    for member in (seed, dropped):
        assert not peers.all_remembered_peers_in_view()
        peers.learn([member])
    assert peers.all_remembered_peers_in_view()
    peers.learn([other])
    assert peers.all_remembered_peers_in_view()
    peers.forget(seed)
    assert not peers.all_remembered_peers_in_view()


def test_gossip_visits_every_member_within_three_rounds() -> None:
    peers = KnownPeers(ME)
    assert peers.next_partner() is None
    for count, member in enumerate(CROWD[:40:2], 1):
        peers.learn([member])
        assert {peers.next_partner() for _ in range(3 * count)} == set(peers.view())
