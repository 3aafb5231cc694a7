"""How one member routes, chooses its neighbours and recovers, given an exact local state."""

from itertools import product

from small_ring import SmallRing, settled

from map_reduce.dht.ring.member import (
    FALLBACK_MEMBERS_MAX,
    NAMED_MAX,
    NEXT_HOPS_MAX,
    PARTNERS_MAX,
    RingMember,
)
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import NotListening
from map_reduce.messages import (
    FindSuccessor,
    GetNeighbours,
    Gossip,
    GossipResponse,
    Leaving,
    Neighbours,
    Notify,
    Ping,
    Pong,
    Rejected,
    Route,
    Sighting,
)
from map_reduce.messages.identifiers import Address, Member

ME, *PEERS = sorted(
    (Member(Address("node", port), 1) for port in range(80)), key=lambda m: m.identifier
)
A, B, C, D, E, *_, LAST = PEERS


def member_with(successors, view=(), predecessor=LAST, **options):
    member = RingMember(ME, now_s=lambda: 0.0, **options)
    member.create()
    member.successors, member.predecessor = tuple(successors), predecessor
    member.acquaintances.learn(view)
    return member


def run(procedure, respond=lambda ask: None):
    """Run a procedure, and return its requests. A request fails if ``respond`` returns None."""
    asked = []

    def execute(ask):
        asked.append(ask)
        if (reply := respond(ask)) is None:
            raise NotListening("no response")
        return reply

    perform(procedure, execute)
    return asked


def recipients(asked, kind):
    return [ask.peer for ask in asked if isinstance(ask.message, kind)]


def route(member, target):
    return member.handle(FindSuccessor(target.identifier.to_bytes(20, "big")))


def test_member_continues_alone_only_if_at_most_one_peer_might_be_alive():
    for size, departed in ((2, 0), (3, 0), (3, 1), (4, 1), (4, 2)):
        ring = settled(m.address for m in (ME, *PEERS[: size - 1]))
        member, *peers = ring.up.values()
        ring.up = {ME.address: member}
        for peer in peers[:departed]:
            member.detector.left(peer.me)
        expected = len(peers) - departed <= 1
        was_alone = False
        # Peers that no witness can confirm as dead have a much longer timeout.
        for _ in range(300):
            ring.rounds()
            was_alone |= member.alone
        assert (was_alone, member.is_serving) == (expected, expected), (size, departed)


def test_member_that_never_knew_whole_ring_is_cut_off_until_successor_responds():
    member = member_with([A], predecessor=None)
    run(member.stabilize(), lambda ask: Neighbours(A, ME, (B,)))
    member.detector.left(A)
    member.detector.left(B)
    for _ in range(2):
        run(member.stabilize())
    assert (member.cut_off, member.successors, member.members()) == (True, (B,), None)
    assert isinstance(route(member, A), Rejected)
    member.acquaintances.learn([C])
    run(member.stabilize(), lambda ask: Neighbours(C, ME, (D,)))
    assert (member.cut_off_message, member.successors) == ("", (C, D))


def test_fallback_tries_bounded_number_of_unsuspected_members_nearest_first():
    for view, expected in ((PEERS, PEERS[2 : 2 + FALLBACK_MEMBERS_MAX]), ([B, C], [C, LAST])):
        member = member_with([A], view)
        member.detector.left(A)
        member.detector.failed(B)
        assert recipients(run(member.stabilize()), GetNeighbours) == [*expected, A]


def test_departed_successor_is_dropped_remembered_and_replaced_by_next():
    member = member_with([A, B], [A, B])
    member.handle(Leaving(A, E, (C, D)))
    assert member.acquaintances.view() == (B, C, D, E)
    assert member.acquaintances.members.has_left(A)
    assert run(member.stabilize()) == [Ask(B, Notify(ME))]
    assert member.successors == (B,)
    assert A.address in member.contacts()


def test_successor_that_is_in_no_ring_is_dropped_immediately():
    member = member_with([A, B], [A, B])
    run(member.stabilize(), lambda ask: Neighbours(A, None, ()) if ask.peer == A else None)
    assert (member.successors, member.acquaintances.view()) == ((B,), (B,))


def test_stabilize_adopts_only_nearer_unsuspected_responsive_predecessor_of_successor():
    for reported, suspected, responds in product((ME, A, C, None), (False, True), (False, True)):
        member = member_with([B])
        if suspected:
            member.detector.failed(A)
        replies = {B: Neighbours(B, reported, (D,)), C: Neighbours(C, B, (D,))}
        replies[A] = Neighbours(A, None, (B, D)) if responds else None
        asked = run(member.stabilize(), lambda ask, replies=replies: replies[ask.peer])
        expected = (A, B, D) if reported == A and responds and not suspected else (B, D)
        assert member.successors == expected
        assert recipients(asked, Notify) == ([] if reported == ME else [expected[0]])
        assert set(member.acquaintances.view()) == {B, D, reported} - {ME, None}


def test_stabilize_first_queries_nearest_unsuspected_member_before_successor():
    for suspects, expected in (([], [A, C]), ([A], [B, C]), ([A, B], [C])):
        member = member_with([C], [A, B, C, D])
        for suspect in suspects:
            member.detector.failed(suspect)
        assert recipients(run(member.stabilize()), GetNeighbours) == expected


def test_response_from_later_incarnation_is_not_adopted():
    member = member_with([A, B], [A, B])
    restarted = Neighbours(Member(A.address, 2), ME, (C,))
    run(member.stabilize(), lambda ask: restarted if ask.peer == A else None)
    assert member.successors == (B,)
    assert member.acquaintances.members.is_gone(A)


def test_death_is_reported_once_and_undone_by_later_contact():
    ring = settled([ME.address, A.address, B.address])
    member, dead, deaths = ring.up[ME.address], ring.up.pop(A.address).me, []
    member.on_death = deaths.append
    ring.rounds(20)
    assert deaths == [dead]
    assert not member.acquaintances.members.has_left(dead)
    assert dead not in member.acquaintances.view()
    member.record_contact(dead)
    assert dead in member.acquaintances.view()


def test_notify_from_own_address_is_rejected():
    member = member_with([A], predecessor=None)
    assert isinstance(member.handle(Notify(Member(ME.address, 2))), Rejected)
    assert member.predecessor is None
    assert not member.owns(ME.identifier)
    member.handle(Notify(B))
    assert (member.predecessor, member.acquaintances.view()) == (B, (B,))


def test_lookup_rejection_says_whether_member_has_not_joined_or_has_left():
    member = SmallRing().new(ME.address)
    assert "not in the ring yet" in str(route(member, A))
    member.create()
    run(member.leave())
    assert "not in the ring any more" in str(route(member, A))
    assert member.handle(GetNeighbours()) == Neighbours(member.me, None, ())
    assert run(member.maintain()) == []


def test_owner_completes_short_successor_list_from_view_without_dead_members():
    member = member_with([A, C], PEERS, successors_max=4)
    assert route(member, ME) == Route(True, (ME, A, B, C, D))
    member.detector.left(A)
    member.detector.failed(B)
    assert route(member, ME) == Route(True, (ME, B, C, D))


def test_route_lists_likely_owner_then_its_successors_then_its_predecessors():
    member = member_with([A, B], PEERS)
    for at in (0, 1, NAMED_MAX + 5, len(PEERS) - 1):
        member.detector.failed(PEERS[at])
        expected = PEERS[at:][:NAMED_MAX] + PEERS[:at][::-1][:NAMED_MAX]
        assert route(member, PEERS[at]) == Route(False, tuple(expected))


def test_route_beyond_known_members_lists_nearest_unsuspected_hops_then_predecessor():
    member = member_with(PEERS[:20])
    member.detector.failed(PEERS[19])
    hops = tuple(PEERS[18::-1][:NEXT_HOPS_MAX])
    assert route(member, PEERS[40]) == Route(False, (*hops, LAST))
    member.detector.left(LAST)
    assert route(member, PEERS[40]) == Route(False, hops)
    for peer in PEERS[:20]:
        member.detector.failed(peer)
    assert route(member, PEERS[40]).members == tuple(PEERS[19::-1][:NEXT_HOPS_MAX])


def test_route_uses_view_only_if_view_is_full_or_covers_ring():
    for size, view_max, used in ((8, 100, False), (8, 8, True), (40, 100, True)):
        member = member_with([A], PEERS[:size], view_max=view_max)
        assert route(member, C).members[0] == (C if used else A)


def test_fingers_are_refreshed_only_if_successor_list_is_full_and_view_is_partial():
    cases = ((2, 8, 100, True), (3, 8, 100, False), (2, 79, 100, False), (2, 8, 8, True))
    for successors_max, size, view_max, expected in cases:
        member = member_with([A, B], PEERS[:size], successors_max=successors_max, view_max=view_max)
        asked = run(member.fix_finger(), lambda ask: Route(ask.peer == LAST, (LAST,)))
        assert bool(asked) == bool(member.fingers.members()) == expected


def test_lookup_reports_outcomes_to_failure_detector():
    member = member_with([A, B])
    run(member.lookup(A.identifier), lambda ask: Route(True, (B,)) if ask.peer == B else None)
    assert member.detector.list_suspects() == (A,)
    assert (member.detector.heard_s(B), member.detector.heard_s(ME)) == (0.0, None)


def test_predecessor_is_pinged_only_after_silent_round():
    ring = SmallRing()
    member, pinged = ring.begin(ME.address), []
    member.predecessor = LAST
    for heard in (False, True, True, False):
        ring.now += 0.5
        if heard:
            member.record_contact(LAST)
        ring.now += 0.125
        pinged.append(recipients(run(member.probe(), lambda ask: Pong(LAST)), Ping))
    assert pinged == [[LAST], [], [], [LAST]]


def test_gossip_has_several_partners_only_while_updates_are_fresh():
    member = member_with([A], PEERS, predecessor=None)

    def partners(rest=()):
        return len(run(member.probe(), lambda ask: GossipResponse((), rest)))

    assert [partners() for _ in range(3)] == [PARTNERS_MAX, 1, 1]
    member.acquaintances.members.clear_updates()
    assert partners() == 0
    member.handle(Gossip((), ()))
    difference = (Sighting(A, 1, False, 0.0),)
    assert [partners(difference), partners(), partners()] == [1, 1, 0]


def test_gossip_does_not_revive_departed_member():
    member = member_with([B], [A])
    member.detector.left(A)
    member.handle(Gossip((Sighting(A, 5, False, 0.0), Sighting(C, 0, False, 0.0)), ()))
    assert member.acquaintances.view() == (C,)
    assert member.acquaintances.members.has_left(A)


def test_refutations_in_gossip_are_passed_to_failure_detector():
    member, calls = member_with([A], [A]), []
    member.detector.record_refutation = calls.append
    member.detector.record_local_problem = lambda: calls.append("local")
    member.handle(Gossip((Sighting(ME, 0, True, 1.0), Sighting(A, 1, False, 0.0)), ()))
    assert calls == ["local", A]


def test_pause_is_shorter_until_neighbours_stop_changing():
    member, pauses = member_with([A]), []
    for predecessor in (LAST, LAST, E, E):
        member.predecessor = predecessor
        run(member.stabilize(), lambda ask: Neighbours(A, ME, (B,)))
        pauses.append(member.pause_s(5.0))
    assert pauses == [1.0, 5.0, 1.0, 5.0]
