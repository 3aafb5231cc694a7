"""Which requests a member sends in a round, and how it serves as a witness."""

from itertools import pairwise

import pytest
from small_ring import settled

from map_reduce.dht.ring.member import (
    INQUIRIES_MAX,
    PROBES_MAX,
    QUIET_PARTNERS,
    QUIET_ROUNDS,
    REUNITE_GROWTH,
    REUNITE_S_MAX,
    WITNESS_PINGS_MAX,
    WITNESSES,
)
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import NotListening, Unreachable
from map_reduce.messages import GetRingView, GetWitnessReports, Gossip, Leaving, Ping
from map_reduce.messages.identifiers import Address, Member

ADDRESSES = sorted((Address("node", port) for port in range(10)), key=lambda a: a.identifier)


class Observed:
    """A settled ring. ``peers`` are the members that follow ``member``, in clockwise order."""

    def __init__(self, size):
        self.ring = settled(ADDRESSES[:size])
        self.member = self.ring.up[ADDRESSES[0]]
        self.peers = [self.ring.up[address].me for address in ADDRESSES[1:size]]

    def run(self, procedure, kind):
        """Run a procedure, and return the recipients of its requests of one type."""
        self.ring.asked.clear()
        perform(procedure, self.ring.ask)
        return [ask.peer for ask in self.ring.asked if isinstance(ask.message, kind)]

    def suspect(self, *peers):
        """Stop the peers, and record a failure of each in an earlier round."""
        for peer in peers:
            del self.ring.up[peer.address]
            self.member.detector.failed(peer)


def test_witness_pings_bounded_number_of_suspects_over_several_rounds():
    seen = Observed(2)
    suspects = tuple(Member(Address("suspect", port), 1) for port in range(WITNESS_PINGS_MAX + 1))
    assert len(seen.member.handle(GetWitnessReports(suspects)).reports) == len(suspects)
    rounds = [[p for p in seen.run(seen.member.probe(), Ping) if p in suspects] for _ in range(4)]
    assert [peer for pinged in rounds for peer in pinged] == [*suspects[:-1]]
    assert len(rounds[0]) == PROBES_MAX


def test_node_outside_ring_reports_only_on_its_own_address():
    seen = Observed(2)
    node = seen.ring.new(ADDRESSES[5])
    own = [Member(node.me.address, node.me.incarnation + step) for step in (-1, 0, 1)]
    reports = node.handle(GetWitnessReports((seen.member.me, *own))).reports
    assert [(report.member, report.ago_s, report.ended) for report in reports] == [
        (own[0], None, True),
        (own[1], 0.0, False),
        (own[2], None, False),
    ]


def test_witnesses_follow_suspect_and_abstaining_witness_is_replaced():
    seen = Observed(8)
    seen.suspect(seen.peers[1])
    seen.ring.new(seen.peers[2].address).me = seen.peers[2]
    assert seen.run(seen.member.probe(), GetWitnessReports) == seen.peers[2 : 2 + WITNESSES]
    assert seen.run(seen.member.probe(), GetWitnessReports) == seen.peers[3 : 3 + WITNESSES]


def test_inquiries_are_limited_and_start_with_witnesses_of_successor():
    seen = Observed(10)
    seen.suspect(seen.peers[4], seen.peers[0])
    for _ in range(2):
        witnesses = seen.run(seen.member.probe(), GetWitnessReports)
        assert (witnesses[:WITNESSES], len(witnesses)) == (seen.peers[1:4], INQUIRIES_MAX)


def test_only_timeout_of_witness_counts_as_local_problem():
    for error, expected in ((NotListening, 0), (Unreachable, 1)):
        seen, problems = Observed(3), []
        seen.member.detector.record_local_problem = lambda log=problems: log.append(None)
        seen.suspect(seen.peers[0])

        def execute(ask, seen=seen, error=error):
            if isinstance(ask.message, GetWitnessReports):
                raise error("no response")
            return seen.ring.ask(ask)

        perform(seen.member.probe(), execute)
        assert len(problems) == expected


def test_leading_suspected_successors_are_pinged_once_per_round():
    for suspects, pinged in (((0, 1, 2, 3), PROBES_MAX), ((0, 2), 1)):
        seen = Observed(7)
        seen.suspect(*(seen.peers[index] for index in suspects))
        for expected in (seen.peers[:pinged], []):
            pings = seen.run(seen.member.probe(), Ping)
            assert [peer for peer in pings if peer != seen.member.predecessor] == expected


def test_quiet_member_gossips_with_nearest_successors_in_turn():
    seen = Observed(6)
    seen.ring.rounds(20)
    rounds = [seen.run(seen.member.probe(), Gossip) for _ in range(QUIET_ROUNDS * QUIET_PARTNERS)]
    partners = [peer for peers in rounds for peer in peers]
    assert sorted(partners) == sorted(seen.peers[:QUIET_PARTNERS])


def test_ring_view_distinguishes_suspected_from_dead_members():
    seen = Observed(4)
    seen.suspect(seen.peers[0])
    seen.member.detector.left(seen.peers[2])
    view = seen.member.handle(GetRingView())
    assert (view.suspects, view.dead) == ((seen.peers[0], seen.peers[2]), (seen.peers[2],))
    assert seen.member.members() == (seen.member.me, *seen.peers[:2])


def test_leaving_member_notifies_each_neighbour_once():
    for size in (1, 2, 4):
        seen = Observed(size)
        notified = seen.run(seen.member.leave(), Leaving)
        assert sorted(notified) == sorted({*seen.peers[:1], *seen.peers[-1:]})
        assert seen.run(seen.member.leave(), Leaving) == []
        assert not seen.member.owns(seen.member.me.identifier)


def test_search_for_missing_seed_backs_off_up_to_limit():
    seen, times = Observed(1), []
    seen.member.acquaintances.remember_seeds([ADDRESSES[1]])
    while seen.ring.now < 160:
        seen.ring.now += 0.125
        if seen.run(seen.member.maintain(), Ping):
            times.append(seen.ring.now)
    expected = [min(REUNITE_GROWTH**power, REUNITE_S_MAX) for power in range(1, 11)]
    assert [b - a for a, b in pairwise(times)][:10] == pytest.approx(expected, abs=0.125)
