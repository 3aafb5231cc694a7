"""When the failure detector suspects a member, and when it declares it dead."""

from __future__ import annotations

import pytest

from map_reduce.dht.ring.failure_detector import FailureDetector
from map_reduce.messages.identifiers import Address, Member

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
