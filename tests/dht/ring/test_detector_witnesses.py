"""Failure detection takes into account other members' reports and the local node's health."""

from __future__ import annotations

import pytest

from map_reduce.dht.ring.failure_detector import FailureDetector
from map_reduce.messages import WitnessReport
from map_reduce.messages.identifiers import Address, Member

PEER, *OTHERS = (Member(Address("peer", port), 5) for port in range(1, 9))


class Times:
    """A failure detector for a ring of the given size, with a manual clock."""

    def __init__(self, members: int) -> None:
        self.now = 100.0
        others = (PEER, *OTHERS[: members - 2])
        self.detector = FailureDetector(
            lambda: self.now, dead_after_s=5.0, silence_s=10.0, others=lambda: others
        )

    def silent(self, seconds: float, *, refused: bool = False) -> None:
        """Advance the clock, and record a failed request to the peer every 0.5 s."""
        for _ in range(int(seconds * 2)):
            self.detector.failed(PEER, refused=refused)
            self.now += 0.5
            self.detector.tick()

    def record_witness_report(
        self, by: Member, *, ago_s: float | None = None, refused: bool = False
    ) -> None:
        failing = ago_s is None
        self.detector.record_witness_report(
            by, WitnessReport(PEER, ago_s, failing=failing, refused=refused, ended=False)
        )


def test_death_in_large_ring_needs_two_distinct_witnesses() -> None:
    times = Times(members=6)
    times.silent(30)
    assert not times.detector.dead(PEER)
    times.record_witness_report(OTHERS[0])
    times.record_witness_report(OTHERS[0])
    times.silent(30)
    assert not times.detector.dead(PEER), "one and the same is one"
    times.record_witness_report(OTHERS[1])
    times.silent(0.5)
    assert times.detector.dead(PEER)


@pytest.mark.parametrize(("members", "needed"), [(2, 0), (3, 1), (4, 2), (5, 2)])
def test_small_ring_needs_fewer_witnesses(members: int, needed: int) -> None:
    times = Times(members)
    for other in OTHERS[:needed]:
        assert not times.detector.dead(PEER)
        times.silent(15)
        times.record_witness_report(other)
    times.silent(15)
    assert times.detector.dead(PEER)


def test_detector_does_not_wait_for_witness_outside_ring() -> None:
    times = Times(members=4)
    times.record_witness_report(OTHERS[0])
    times.silent(60)
    times.record_witness_report(OTHERS[0])
    times.detector.record_abstention(OTHERS[1])
    times.silent(0.5)
    assert times.detector.dead(PEER), "the only one that could confirm it has done so"


def test_detector_waits_for_witness_once_it_has_joined_ring() -> None:
    times = Times(members=4)
    times.detector.record_abstention(OTHERS[1])
    times.record_witness_report(OTHERS[1], ago_s=0.1)
    times.silent(1)
    times.record_witness_report(OTHERS[0])
    times.silent(60)
    assert not times.detector.dead(PEER)


def test_refused_connections_mark_peer_dead_sooner_than_timeouts() -> None:
    for refused, dead_after_s in ((True, 5.0), (False, 10.0)):
        times = Times(members=4)
        times.silent(1, refused=refused)
        for other in OTHERS[:2]:
            times.record_witness_report(other, refused=refused)
        times.silent(dead_after_s - 1.5, refused=refused)
        assert not times.detector.dead(PEER)
        times.silent(1, refused=refused)
        assert times.detector.dead(PEER)


def test_short_timeout_requires_all_witnesses_to_see_refused_connections() -> None:
    times = Times(members=4)
    times.silent(1, refused=True)
    times.record_witness_report(OTHERS[0], refused=True)
    times.record_witness_report(OTHERS[1], refused=False)
    times.silent(7, refused=True)
    assert not times.detector.dead(PEER)


def test_peer_reachable_by_witness_is_never_declared_dead() -> None:
    times = Times(members=6)
    for _ in range(100):
        times.silent(1)
        times.record_witness_report(OTHERS[0], ago_s=0.3)
        times.record_witness_report(OTHERS[1])
        times.record_witness_report(OTHERS[2])
        assert not times.detector.dead(PEER)
        assert times.detector.is_suspected(PEER), "and ways round it are taken"


def test_stale_witness_report_does_not_keep_peer_alive() -> None:
    times = Times(members=6)
    times.silent(1)
    for other in OTHERS[:2]:
        times.record_witness_report(other)
    times.silent(8)
    times.record_witness_report(OTHERS[2], ago_s=9.5)
    times.silent(1.5)
    assert times.detector.dead(PEER)


def test_witness_clock_drift_does_not_revive_dead_peer() -> None:
    """The witnesses' clocks run 4 % slow, so their last contact appears more and more recent."""
    times = Times(members=6)
    for second in range(1, 200):
        times.silent(1)
        for other in OTHERS[:2]:
            ago_s = 0.96 * second
            account = WitnessReport(PEER, ago_s, failing=True, refused=False, ended=False)
            times.detector.record_witness_report(other, account)
    assert times.detector.dead(PEER)


def test_witness_can_withdraw_confirmation() -> None:
    times = Times(members=6)
    times.silent(1)
    for other in OTHERS[:2]:
        times.record_witness_report(other)
    knows_nothing = WitnessReport(PEER, None, failing=False, refused=False, ended=False)
    times.detector.record_witness_report(OTHERS[0], knows_nothing)
    times.silent(20)
    assert not times.detector.dead(PEER)


def test_node_without_witnesses_waits_six_times_as_long() -> None:
    times = Times(members=6)
    for other in OTHERS:
        times.detector.failed(other)
    times.silent(58)
    assert not times.detector.dead(PEER)
    times.silent(4)
    assert times.detector.dead(PEER)


def test_node_counts_as_isolated_until_any_member_responds() -> None:
    times = Times(members=6)
    times.detector.record_alive(PEER)
    times.silent(9)
    assert not times.detector.is_isolated()
    times.silent(1)
    assert times.detector.is_isolated()
    times.detector.record_alive(OTHERS[0])
    assert not times.detector.is_isolated()


def test_local_health_problems_temporarily_extend_timeout() -> None:
    times = Times(members=2)
    times.detector.record_local_problem()
    times.detector.record_local_problem()
    times.detector.failed(PEER)
    assert times.detector.patience_s(PEER) == 30
    times.detector.tick()
    assert times.detector.patience_s(PEER) == 30, "the round in which it happened"
    times.detector.tick()
    assert times.detector.patience_s(PEER) == 20
    times.detector.tick()
    assert times.detector.patience_s(PEER) == 10


def test_timeout_grows_with_ring_size() -> None:
    few, many = (
        Times(members=2),
        FailureDetector(
            lambda: 0.0,
            dead_after_s=5,
            others=lambda: [Member(Address("many", port), 1) for port in range(199)],
        ),
    )
    few.detector.failed(PEER)
    many.failed(PEER)
    for other in OTHERS[:2]:
        many.record_witness_report(
            other, WitnessReport(PEER, None, failing=True, refused=False, ended=False)
        )
    assert few.detector.patience_s(PEER) == 10
    assert many.patience_s(PEER) == pytest.approx(23.0, abs=0.1)


def test_exit_report_does_not_apply_to_newer_incarnation() -> None:
    times = Times(members=4)
    times.detector.record_witness_report(
        OTHERS[0], WitnessReport(PEER, 3.0, failing=False, refused=False, ended=True)
    )
    assert times.detector.ended(PEER)
    assert not times.detector.ended(Member(PEER.address, PEER.incarnation + 1))


def test_timeout_restarts_when_peer_refutes_its_death() -> None:
    times = Times(members=2)
    times.silent(11)
    assert times.detector.dead(PEER)
    times.detector.record_refutation(PEER)
    assert not times.detector.dead(PEER)
    times.silent(9)
    assert not times.detector.dead(PEER)
    times.silent(2)
    assert times.detector.dead(PEER)


def test_witness_report_includes_only_direct_contact() -> None:
    times = Times(members=4)
    other = OTHERS[0]
    assert times.detector.get_witness_report(other) == WitnessReport(
        other, None, False, False, False
    )
    times.detector.record_alive(other)
    times.now += 2
    times.detector.tick()
    assert times.detector.get_witness_report(other) == WitnessReport(
        other, 2.0, False, False, False
    )
    times.record_witness_report(PEER, ago_s=0.0)
    assert times.detector.get_witness_report(PEER).ago_s is None, "hearsay is not passed on"
    times.detector.failed(other, refused=True)
    assert times.detector.get_witness_report(other) == WitnessReport(other, 2.0, True, True, False)
