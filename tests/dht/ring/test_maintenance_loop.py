"""The ring maintenance loop: the steps of a round, and when they run."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from small_ring import SmallRing

from map_reduce.dht.ring.member import REUNITE_S_MAX
from map_reduce.dht.ring.service import RingService
from map_reduce.errors import Unreachable
from map_reduce.messages import FindSuccessor
from map_reduce.messages.identifiers import Address

A, B = Address("a", 1), Address("b", 1)


def driven(ring: SmallRing, address: Address) -> RingService:
    """Return a real ``RingService`` for a new member of the test ring."""
    peers: Any = SimpleNamespace(
        ask=lambda ask, timeout_s=None: ring.ask(ask), timeout_s=0.5, overdue_at_s=-1.0
    )
    clock = SimpleNamespace(now_s=lambda: ring.now)
    return RingService(ring.new(address), peers, clock, interval_s=0.5)


def rounds(ring: SmallRing, drivers: list[RingService], seconds: float) -> None:
    end = ring.now + seconds
    while ring.now < end:
        ring.now += 0.5
        for driver in drivers:
            driver.maintain()


def test_rings_created_simultaneously_merge_quickly() -> None:
    ring = SmallRing()
    first, second = driven(ring, A), driven(ring, B)
    first.create(seeds=[Address("gone", 1), Address("gone", 2), B])
    second.create()
    rounds(ring, [first, second], 10)
    assert {member.address for member in first.members() or ()} == {A, B}


def test_node_joins_ring_with_slow_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("map_reduce.dht.ring.service.JOIN_RETRY_S", 0.0)
    ring = SmallRing()
    first, second = driven(ring, A), driven(ring, B)
    first.create()

    def ask_slow_member(ask: Any, timeout_s: float) -> Any:
        if timeout_s >= 6.0:
            return ring.ask(ask)
        ring.now += timeout_s
        second._peers.overdue_at_s = ring.now
        raise Unreachable("no answer in time")

    monkeypatch.setattr(second._peers, "ask", ask_slow_member)
    second.join([A])
    assert [member.address for member in second.view()[1]] == [A]


def test_search_for_other_rings_is_infrequent_and_skips_known_members() -> None:
    ring = SmallRing()
    first, second = driven(ring, A), driven(ring, B)
    first.create()
    second.create()
    rounds(ring, [first, second], 100)
    first.remember_seeds([B])
    rounds(ring, [first, second], REUNITE_S_MAX + 5)
    assert {member.address for member in first.members() or ()} == {A, B}
    ring.asked.clear()
    rounds(ring, [first, second], 2 * REUNITE_S_MAX)
    assert not any(isinstance(ask.message, FindSuccessor) for ask in ring.asked)
    gone = Address("gone", 1)
    second.remember_seeds([gone])
    rounds(ring, [first, second], 2 * REUNITE_S_MAX)
    assert sum(ask.address == gone for ask in ring.asked) == 2


def test_graceful_leave_is_noticed_immediately() -> None:
    ring = SmallRing()
    first, second = driven(ring, A), driven(ring, B)
    first.create()
    second.join([A])
    rounds(ring, [first, second], 5)
    left = ring.up[B].me
    second.leave()
    del ring.up[B]
    assert first.has_left(left)
    rounds(ring, [first], 0.5)
    assert first.view() == (ring.up[A].me, (ring.up[A].me,))


def test_join_times_out_if_no_ring_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    ring = SmallRing()
    alone = driven(ring, B)
    waits: list[float] = []

    def wait(seconds: float) -> bool:
        waits.append(seconds)
        ring.now += 1
        return False

    monkeypatch.setattr(alone._closing, "wait", wait)
    with pytest.raises(Unreachable, match="a:1"):
        alone.join([A])
    assert 10 <= len(waits) <= 12
