"""When the failure detector suspects a member, and when it declares it dead."""

from __future__ import annotations

import itertools

import pytest

from map_reduce.dht.ring import failure_detector
from map_reduce.dht.ring.failure_detector import FailureDetector
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.timeouts import HEALTH_MULTIPLIER_MAX, PAUSE_S_MIN, SILENT_AFTER_S

PEER = Member(Address("peer", 1), 5)
LATER = Member(Address("peer", 1), 6)


class Times:
    """A failure detector with a manual clock."""

    def __init__(self) -> None:
        self.now = 100.0
        self.detector = FailureDetector(lambda: self.now, dead_after_s=5.0)

    def pass_s(self, seconds: float) -> None:
        """Advance the clock in 0.5 s ticks, so that the detector sees no local pause."""
        for _ in range(int(seconds * 2)):
            self.now += 0.5
            self.detector.tick()


@pytest.fixture
def times() -> Times:
    return Times()


def test_single_failure_marks_peer_suspected_but_not_dead(times: Times) -> None:
    times.detector.failed(PEER, refused=True)
    times.pass_s(60)
    assert times.detector.is_suspected(PEER)
    assert not times.detector.dead(PEER)


def test_three_refused_connections_over_five_seconds_mark_peer_dead(times: Times) -> None:
    times.detector.failed(PEER, refused=True)
    times.pass_s(2)
    times.detector.failed(PEER, refused=True)
    times.pass_s(2.5)
    times.detector.failed(PEER, refused=True)
    assert not times.detector.dead(PEER)
    times.pass_s(0.5)
    assert times.detector.dead(PEER)


def test_message_from_peer_clears_suspected_and_dead_status(times: Times) -> None:
    for _ in range(3):
        times.detector.failed(PEER, refused=True)
    times.pass_s(6)
    assert times.detector.dead(PEER)
    times.detector.record_alive(PEER)
    assert not times.detector.dead(PEER)
    assert not times.detector.is_suspected(PEER)


def test_message_from_peer_resets_failure_timer(times: Times) -> None:
    for _ in range(3):
        times.detector.failed(PEER, refused=True)
    times.pass_s(4)
    times.detector.record_alive(PEER)
    for _ in range(3):
        times.detector.failed(PEER, refused=True)
    times.pass_s(2)
    assert not times.detector.dead(PEER)


def test_newer_incarnation_marks_older_incarnation_permanently_dead(times: Times) -> None:
    times.detector.record_alive(LATER)
    assert times.detector.dead(PEER)
    assert times.detector.ended(PEER)
    # A delayed message from the old incarnation arrives.
    times.detector.record_alive(PEER)
    assert times.detector.dead(PEER)
    assert not times.detector.dead(LATER)


def test_departed_member_stays_dead_but_new_incarnation_is_accepted(times: Times) -> None:
    times.detector.left(PEER)
    times.detector.record_alive(PEER)
    assert times.detector.dead(PEER)
    assert times.detector.is_suspected(PEER)
    assert not times.detector.is_suspected(LATER)


def test_local_pause_does_not_mark_peer_dead(times: Times) -> None:
    for _ in range(3):
        times.detector.failed(PEER, refused=True)
    # Simulate suspending this process for 30 s.
    times.now += 30
    assert not times.detector.dead(PEER), "before the first tick after the pause"
    times.detector.tick()
    for _ in range(3):
        times.detector.failed(PEER, refused=True)
        assert not times.detector.dead(PEER)
    times.pass_s(4.5)
    assert not times.detector.dead(PEER), "silence counts from the end of the pause"
    times.pass_s(1)
    assert times.detector.dead(PEER)


def test_detection_resumes_three_ticks_after_local_pause() -> None:
    now = [0.0]
    detector = FailureDetector(lambda: now[0], dead_after_s=0.0)
    now[0] += 10
    # This tick detects the pause.
    detector.tick()
    for _ in range(3):
        detector.failed(PEER, refused=True)
    for clean in range(3):
        assert not detector.dead(PEER), f"after {clean} clean ticks"
        now[0] += 0.5
        detector.tick()
    assert detector.dead(PEER)


def test_short_timeout_requires_three_consecutive_refused_connections() -> None:
    for outcomes in itertools.product((False, True), repeat=5):
        detector = Times().detector
        for refused in outcomes:
            detector.failed(PEER, refused=refused)
        assert detector.patience_s(PEER) == (5.0 if all(outcomes[-3:]) else SILENT_AFTER_S)
        assert detector.get_witness_report(PEER).refused == outcomes[-1]


def test_death_needs_third_failure_and_is_announced_once(times: Times) -> None:
    for _ in range(2):
        times.detector.failed(PEER)
    times.pass_s(SILENT_AFTER_S)
    assert times.detector.list_suspects() == (PEER,)
    assert times.detector.silent_since_s(PEER) == 100.0
    assert times.detector.filter_live_members([PEER, LATER]) == [PEER, LATER]
    times.detector.failed(PEER)
    assert (times.detector.tick(), times.detector.tick()) == ([PEER], [])
    assert times.detector.list_suspects() == ()
    assert times.detector.filter_live_members([PEER, LATER]) == [LATER]
    times.now += PAUSE_S_MIN
    assert times.detector.dead(PEER)
    times.now += 0.25
    assert not times.detector.dead(PEER), "a local pause suspends the verdict"


def test_ill_health_is_capped_and_falls_by_one_per_quiet_round(times: Times) -> None:
    for _ in range(HEALTH_MULTIPLIER_MAX + 3):
        times.detector.failed(PEER, refused=True)
        times.detector.record_local_problem()
    for score in (*range(HEALTH_MULTIPLIER_MAX, -1, -1), 0):
        times.detector.tick()
        assert times.detector.patience_s(PEER) == 5.0 * (1 + score)


def test_late_tick_extends_timeout_and_only_pause_clears_suspicion() -> None:
    for fraction, multiple in ((0.5, 1), (0.625, 2), (1, 2), (1.125, None)):
        times = Times()
        times.detector.failed(PEER)
        times.now += fraction * PAUSE_S_MIN
        times.detector.tick()
        assert times.detector.is_suspected(PEER) == (multiple is not None)
        if multiple is not None:
            assert times.detector.patience_s(PEER) == multiple * SILENT_AFTER_S


def test_isolation_counts_from_first_failure_and_restarts_after_pause(times: Times) -> None:
    for _ in range(2):
        times.detector.failed(PEER)
        times.pass_s(9.5)
        times.detector.failed(PEER)
        assert not times.detector.is_isolated()
        times.pass_s(0.5)
        assert times.detector.is_isolated()
        times.detector.record_local_problem()
        assert not times.detector.is_isolated()
        times.now += 60
        times.pass_s(2)
        assert not times.detector.is_isolated()


def test_departure_of_old_incarnation_does_not_revive_newer_one(times: Times) -> None:
    newest = Member(PEER.address, 7)
    times.detector.left(LATER)
    times.detector.left(PEER)
    assert times.detector.filter_live_members([PEER, LATER, newest]) == [newest]


def test_detector_forgets_oldest_members_above_limit(times: Times, monkeypatch) -> None:
    monkeypatch.setattr(failure_detector, "ADDRESSES_MAX", 2)
    members = [Member(Address("peer", port), 0) for port in range(3)]
    detector = times.detector
    for record, query in (
        (detector.record_alive, detector.heard_s),
        (detector.failed, detector.is_suspected),
        (detector.record_abstention, detector.has_abstained),
        (detector.left, detector.ended),
    ):
        for member in members:
            record(member)
        assert [*filter(query, members)] == members[1:]


def test_no_death_is_announced_in_first_rounds_after_pause() -> None:
    now = [0.0]
    detector = FailureDetector(lambda: now[0], dead_after_s=0.0)
    now[0] += 10
    for _ in range(3):
        detector.failed(PEER, refused=True)
    assert [detector.tick() for _ in range(4)] == [[], [], [], [PEER]]
