"""The membership view and its gossip."""

from __future__ import annotations

from collections.abc import Iterable

from hypothesis import given
from hypothesis import strategies as st

from map_reduce.dht.ring.view import (
    AROUND_MAX,
    FRESH_TRANSMISSIONS,
    NEAREST_SENT,
    NEWS_MAX,
    RESPONSE_SIGHTINGS_MAX,
    SECTORS,
    TOMBSTONES_MAX,
    MembershipView,
)
from map_reduce.messages import Sighting
from map_reduce.messages.identifiers import Address, Member, distance

ME = Member(Address("me", 1), 1)
CROWD = [Member(Address("peer", port), life) for port in range(30) for life in (1, 2)]
A, A_AGAIN, B, *_ = CROWD


def never(member: Member) -> float | None:
    return None


def merged(view: MembershipView, *sightings: Sighting, now_s: float = 100.0) -> list[Member]:
    return view.merge(sightings, now_s, never, news=True)


def living(member: Member, version: int = 0) -> Sighting:
    return Sighting(member, version, False, 0.0)


def gone(member: Member, version: int = 0, silent_s: float = 9.0) -> Sighting:
    return Sighting(member, version, True, silent_s)


ANY_SIGHTING = st.builds(
    Sighting, st.sampled_from(CROWD), st.integers(0, 2), st.booleans(), st.just(9.0)
)


@given(st.lists(ANY_SIGHTING, max_size=60), st.randoms(use_true_random=False))
def test_view_is_independent_of_update_order(sightings: list[Sighting], random: object) -> None:
    """For each address, the update with the highest (incarnation, version, gone) wins."""
    view, other = MembershipView(ME), MembershipView(ME)
    merged(view, *sightings)
    shuffled = list(sightings)
    random.shuffle(shuffled)  # type: ignore[attr-defined]
    merged(other, *shuffled)
    best: dict[Address, Sighting] = {}
    for reported in sightings:
        known = best.get(reported.member.address, reported)
        best[reported.member.address] = max(known, reported, key=rank)
    alive = [reported.member for reported in best.values() if not reported.gone]
    expected = sorted(alive, key=lambda m: distance(ME.identifier, m.identifier))
    assert view.list_live_members() == other.list_live_members() == tuple(expected)
    assert view.digests() == other.digests()


def test_view_distinguishes_graceful_leave_from_death() -> None:
    view, other = MembershipView(ME), MembershipView(B)
    merged(view, living(A), living(CROWD[4]))
    view.gone(A, 90.0, left=True)
    view.gone(CROWD[4], 90.0)
    merged(other, *view.news(100.0))
    for one in (view, other):
        assert one.has_left(A)
        assert one.is_gone(CROWD[4])
        assert not one.has_left(CROWD[4])
        merged(one, living(A_AGAIN))
        assert not one.has_left(A)


def rank(reported: Sighting) -> tuple[int, int, bool]:
    return reported.member.incarnation, reported.version, reported.gone


@given(
    st.lists(ANY_SIGHTING, max_size=60),
    st.lists(ANY_SIGHTING, max_size=60),
)
def test_one_exchange_in_each_direction_synchronizes_two_views(
    mine: list[Sighting], theirs: list[Sighting]
) -> None:
    view = MembershipView(ME)
    peer = Member(Address("partner", 1), 1)
    other = MembershipView(peer)
    merged(view, *mine, living(peer))
    merged(other, *theirs, living(ME))
    exchange(view, other, ME)
    exchange(other, view, peer)
    assert set(view.list_live_members()) - {peer} == set(other.list_live_members()) - {ME}
    assert view.digests() == other.digests()


def exchange(asker: MembershipView, asked: MembershipView, me: Member) -> None:
    rest = asked.find_differing_sightings(asker.digests(), me, 100.0)
    merged(asked, *asker.news(100.0))
    merged(asker, *asked.news(100.0), *rest)


def test_stale_gossip_does_not_revive_dead_member() -> None:
    view = MembershipView(ME)
    merged(view, living(A), gone(A), living(A))
    view.learn([A])
    assert view.list_live_members() == ()
    assert view.is_gone(A)


def test_higher_version_or_newer_incarnation_takes_precedence() -> None:
    view = MembershipView(ME)
    merged(view, gone(A, 3))
    assert merged(view, living(A, 4)) == [A]
    assert view.list_live_members() == (A,)
    merged(view, gone(A, 3))
    assert view.list_live_members() == (A,)
    merged(view, gone(A, 9), living(A_AGAIN))
    assert view.list_live_members() == (A_AGAIN,)
    merged(view, gone(A, 10))
    assert view.list_live_members() == (A_AGAIN,)


def test_stale_gossip_about_forgotten_member_is_ignored() -> None:
    view = MembershipView(ME)
    merged(view, living(A, 2))
    view.forget(A)
    assert view.list_live_members() == ()
    merged(view, gone(A, 1))
    assert not view.is_gone(A)
    view.gone(A, since_s=90.0)
    assert view.sighting(A.address, 90.0) == gone(A, 2, silent_s=0.0)
    merged(view, living(A_AGAIN))
    view.forget(A_AGAIN)
    merged(view, living(A, 7), gone(A, 7))
    view.learn([A])
    assert view.sighting(A.address, 100.0) is None
    view.learn([A_AGAIN])
    assert view.list_live_members() == (A_AGAIN,)


def test_member_refutes_report_of_its_own_death() -> None:
    view = MembershipView(ME)
    view.clear_updates()
    assert merged(view, gone(ME, 4)) == [ME]
    assert view.news(100.0) == (living(ME, 5),)
    assert merged(view, gone(ME, 4)) == [], "once is enough"


def test_death_report_is_refuted_by_more_recent_contact() -> None:
    view = MembershipView(ME)
    merged(view, living(A))
    refuted = view.merge([gone(A, 0, silent_s=9.0)], 100.0, lambda m: 95.0, news=True)
    assert refuted == [A]
    assert view.sighting(A.address, 100.0) == living(A, 1)
    assert view.merge([gone(A, 1, silent_s=4.0)], 100.0, lambda m: 95.0, news=True) == []
    assert view.is_gone(A)


def test_message_from_member_clears_its_dead_status() -> None:
    view = MembershipView(ME)
    merged(view, living(A))
    view.gone(A, since_s=90.0)
    assert view.list_live_members() == ()
    view.record_alive(A, 100.0)
    assert view.sighting(A.address, 100.0) == living(A, 1)


def test_gossip_response_informs_requester_that_it_was_declared_dead() -> None:
    view = MembershipView(ME)
    view.gone(A, since_s=90.0)
    assert view.find_differing_sightings((), A, 100.0) == (gone(A, 0, 10.0),)


def test_updates_are_gossiped_newest_first_and_limited_number_of_times() -> None:
    view = MembershipView(ME)
    view.clear_updates()
    merged(view, living(A))
    merged(view, living(B))
    assert view.news(100.0) == (living(B), living(A))
    assert view.has_recent_updates
    reported = sum(bool(view.news(100.0)) for _ in range(100))
    assert 3 <= reported < 20
    assert not view.has_recent_updates


def test_single_update_changes_only_one_sector_digest() -> None:
    view, other = MembershipView(ME), MembershipView(ME)
    for each in (view, other):
        merged(each, *map(living, CROWD[::2]))
    merged(other, living(A, 1))
    differ = [mine != theirs for mine, theirs in zip(view.digests(), other.digests(), strict=True)]
    assert differ.count(True) == 1
    assert living(A, 1) in other.find_differing_sightings(view.digests(), None, 100.0)
    assert len(other.find_differing_sightings(view.digests(), None, 100.0)) < len(CROWD) // 2


def test_number_of_tombstones_is_bounded() -> None:
    view = MembershipView(ME)
    many = [Member(Address("grave", port), 1) for port in range(TOMBSTONES_MAX + 50)]
    merged(view, *map(gone, many))
    assert view.is_gone(many[-1])
    assert not view.is_gone(many[0])


def test_view_at_capacity_keeps_only_nearest_members() -> None:
    view = MembershipView(ME, members_max=5)
    merged(view, *map(living, CROWD[::2]))
    nearest = sorted(CROWD[::2], key=lambda m: distance(ME.identifier, m.identifier))
    assert view.list_live_members() == tuple(nearest[:5])
    assert view.is_full
    assert view.digests() == ()
    assert members_of(view.find_differing_sightings((0,) * SECTORS, None, 100.0)) == set(
        nearest[:5]
    )


def members_of(sightings: Iterable[Sighting]) -> set[Member]:
    return {sighting.member for sighting in sightings}


many = st.lists(st.integers(0, 400), min_size=1, max_size=80, unique=True)


@given(many, st.lists(st.integers(0, 400), max_size=10), st.integers(0, 999), st.integers(0, 6))
def test_gossip_response_lists_members_of_sectors_that_differ(
    hosts: list[int], dead: list[int], gone_s: int, other: int
) -> None:
    me, *others = (Member(Address(f"n{host}", 1), 1) for host in hosts)
    view = MembershipView(me)
    view.learn(others)
    buried = [m for host in dict.fromkeys(dead) if (m := Member(Address(f"n{host}", 1), 1)) != me]
    for member in buried:
        view.gone(member, gone_s)
    asked = list(view.digests())
    for sector in range(other, SECTORS, 3):
        asked[sector] ^= 1
    reported = view.find_differing_sightings(asked, None, 1000.0)
    known = [me, *view.list_live_members(), *(m for m in buried if view.is_gone(m))]
    wanted = [m for m in known if m.identifier * SECTORS >> 160 in range(other, SECTORS, 3)]
    assert [sighting.member for sighting in reported] == wanted
    assert all(view.sighting(t.member.address, 1000.0) == t for t in reported)


@given(many, st.integers(0, 400))
def test_clockwise_from_lists_members_in_ring_order(hosts: list[int], place: int) -> None:
    me, *others = (Member(Address(f"n{host}", 1), 1) for host in hosts)
    view = MembershipView(me)
    view.learn(others)
    start = Address(f"n{place}", 1).identifier
    expected = sorted(others, key=lambda m: distance(start, m.identifier))
    assert list(view.clockwise_from(start)) == expected


def clockwise(count: int) -> list[Member]:
    members = (Member(Address("peer", port), 1) for port in range(count))
    return sorted(members, key=lambda m: distance(ME.identifier, m.identifier))


def view_without_updates(members: Iterable[Member] = ()) -> MembershipView:
    view = MembershipView(ME)
    view.learn(members)
    view.clear_updates()
    return view


def test_members_around_target_are_limited_on_each_side() -> None:
    members = clockwise(50)
    view = view_without_updates(members)
    for at, target in enumerate(members):
        expected = members[:at][-AROUND_MAX:] + members[at:][:AROUND_MAX]
        assert view.list_members_around(target.identifier) == expected


def test_update_is_sent_logarithmic_number_of_times_and_is_fresh_at_first() -> None:
    for size, transmissions in ((2, 6), (3, 9), (6, 9), (7, 12)):
        members = clockwise(size)
        view = view_without_updates(members)
        merged(view, living(members[0], 1))
        fresh = [view.has_recent_updates for _ in range(20) if view.news(100.0)]
        assert (len(fresh), sum(fresh)) == (transmissions, FRESH_TRANSMISSIONS - 1)
        assert not view.has_updates


def test_repeated_change_becomes_newest_update_in_message_of_limited_size() -> None:
    first, *others = clockwise(NEWS_MAX + 2)
    view = view_without_updates()
    merged(view, living(first), *map(living, others), living(first, 1))
    assert view.news(100.0) == (living(first, 1), *map(living, others[::-1][: NEWS_MAX - 1]))


def test_only_deaths_and_corrections_are_forwarded_from_sightings_that_are_not_news() -> None:
    view = view_without_updates()
    assert view.merge([living(A), gone(B, silent_s=0.0)], 100.0, never, news=False) == []
    assert view.news(100.0) == (gone(B, silent_s=0.0),)
    view.clear_updates()
    merged(view, gone(B), living(A))
    view.gone(B, 90.0)
    assert not view.has_updates
    merged(view, living(B))
    assert members_of(view.news(100.0)) == {B}


def test_reported_silence_is_shortened_by_clock_error() -> None:
    for heard_s, believed in ((4.0, True), (5.0, True), (6.0, False)):
        view = view_without_updates([A])
        view.merge([gone(A, silent_s=100.0)], 100.0, {A: heard_s}.get, news=True)
        assert view.is_gone(A) == believed


def test_contact_revives_only_same_incarnation_and_only_after_its_silence_started() -> None:
    view = view_without_updates()
    merged(view, living(A, 3))
    view.gone(A, 90.0)
    assert view.sighting(A.address, 80.0) == gone(A, 3, 0.0)
    view.clear_updates()
    view.record_alive(A, 90.0)
    view.record_alive(A_AGAIN, 95.0)
    assert (view.is_gone(A), view.is_gone(A_AGAIN), view.has_updates) == (True, False, False)
    view.record_alive(A, 95.0)
    assert view.news(95.0) == (living(A, 4),)


def test_later_incarnation_does_not_inherit_version() -> None:
    view = view_without_updates()
    merged(view, living(A, 3))
    view.forget(A_AGAIN)
    assert view.list_live_members() == (A,)
    view.forget(A)
    assert not view.has_updates
    view.learn([A])
    assert view.sighting(A.address, 0.0) == living(A, 3)
    view.gone(A_AGAIN, 0.0)
    assert view.sighting(A.address, 0.0) == gone(A_AGAIN, 0, 0.0)


def test_sighting_of_other_incarnation_at_own_address_is_ignored() -> None:
    view, later = view_without_updates(), Member(ME.address, 2)
    view.learn([later])
    assert merged(view, gone(later, 4), living(later)) == []
    assert (view.version, view.has_updates, view.list_live_members()) == (0, False, ())


def test_oldest_tombstone_and_oldest_forgotten_version_are_evicted_at_limit() -> None:
    renewed, oldest, *others = members = clockwise(TOMBSTONES_MAX + 1)
    buried, forgetful = view_without_updates(), view_without_updates()
    for version, member in enumerate((renewed, oldest, renewed, *others), 1):
        merged(buried, gone(member, version))
        merged(forgetful, living(member, version))
        forgetful.forget(member)
    forgetful.learn(members)
    assert [m for m in members if not buried.is_gone(m)] == [oldest]
    assert [m for m in members if forgetful.sighting(m.address, 0.0) == living(m)] == [oldest]


def test_gossip_response_is_empty_for_equal_views_and_otherwise_bounded() -> None:
    members = clockwise(RESPONSE_SIGHTINGS_MAX + 1)
    view = view_without_updates(members)
    assert view.find_differing_sightings(view.digests(), members[0], 0.0) == ()
    assert view.find_differing_sightings((), None, 0.0) == tuple(
        map(living, members[:NEAREST_SENT])
    )
    assert len(view.find_differing_sightings((1,) * SECTORS, None, 0.0)) == RESPONSE_SIGHTINGS_MAX


def test_digests_depend_on_incarnations_and_own_version() -> None:
    views = [view_without_updates(members) for members in ([], [A], [A_AGAIN], [])]
    merged(views[-1], gone(ME))
    assert len({view.digests() for view in views}) == len(views)
