"""Request timeouts grow with measured delays."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from types import SimpleNamespace
from typing import Any

import pytest

from map_reduce.dht.transport.deadlines import EXTENSION_S_MAX, LoadExtension, ResponseTimeExtension
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import Unreachable
from map_reduce.messages import AttemptsRunning, Done, Ping
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.timeouts import LEASE_TIMES_MAX, RENEWALS_PER_LEASE, RENEWALS_PER_S_MAX
from map_reduce.scheduling.master.leases import LeasePolicy

TIMEOUT_S = 0.5
LEASE_S = 1.5


class Clock:
    now = 100.0

    def now_s(self) -> float:
        return self.now


def test_small_scheduling_delay_does_not_extend_timeouts() -> None:
    lateness = LoadExtension(Clock())
    assert lateness.allowance_s == 0
    lateness.record_delay(LoadExtension.DELAY_S_MIN / 2)
    assert lateness.allowance_s == 0


def test_large_scheduling_delay_temporarily_extends_timeouts() -> None:
    clock = Clock()
    lateness = LoadExtension(clock)
    lateness.record_delay(0.1)
    assert lateness.allowance_s == pytest.approx(LoadExtension.WAITS_PER_REQUEST * 0.1)
    # One short delay does not cancel the extension, because other threads can still be slow.
    lateness.record_delay(0.01)
    assert lateness.allowance_s == pytest.approx(LoadExtension.WAITS_PER_REQUEST * 0.1)
    clock.now += LoadExtension.DECAY_S / 2
    assert lateness.allowance_s == pytest.approx(LoadExtension.WAITS_PER_REQUEST * 0.05)
    clock.now += LoadExtension.DECAY_S / 2
    assert lateness.allowance_s == 0
    lateness.record_delay(1e9)
    assert lateness.allowance_s == EXTENSION_S_MAX


def test_client_timeout_grows_after_consecutive_timeouts_and_shrinks_on_success() -> None:
    times = ResponseTimeExtension(TIMEOUT_S)
    for _ in range(9):
        times.record_response(0.001)
    assert times.allowance_s == 0
    waited_s = [TIMEOUT_S]
    for _ in range(4):
        times.record_timeout(waited_s[-1])
        waited_s.append(TIMEOUT_S + times.allowance_s)
    assert waited_s == pytest.approx([0.5, 0.5, 1.0, 2.0, 4.0])
    for _ in range(99):
        times.record_response(0.001)
    assert times.allowance_s == 0
    for _ in range(99):
        times.record_timeout(1e9)
    assert times.allowance_s == EXTENSION_S_MAX


def test_single_frozen_node_does_not_extend_client_timeout() -> None:
    times = ResponseTimeExtension(TIMEOUT_S)
    for _ in range(99):
        times.record_timeout(TIMEOUT_S)
        times.record_response(0.001)
    assert times.allowance_s == 0


def test_lease_duration_grows_with_number_of_masters() -> None:
    leases = LeasePolicy(LEASE_S)
    with ExitStack() as masters:
        masters.enter_context(leases.track_active_master())
        assert leases.lease_s == LEASE_S
        for _ in range(99):
            masters.enter_context(leases.track_active_master())
        assert 100 * RENEWALS_PER_LEASE / leases.lease_s == pytest.approx(RENEWALS_PER_S_MAX)
        for _ in range(900):
            masters.enter_context(leases.track_active_master())
        assert leases.lease_s == LEASE_TIMES_MAX * LEASE_S
    assert leases.lease_s == LEASE_S


def test_overloaded_node_uses_longer_lease() -> None:
    assert LeasePolicy(LEASE_S, lambda: 2.0).lease_s == LEASE_S + 2.0


def test_heartbeat_timeout_grows_for_slow_master_and_then_recovers() -> None:
    master, timeouts_s = Address("master", 1), []

    def call(peer: Address, request: Any, timeout_s: float) -> Done:
        timeouts_s.append(timeout_s)
        if len(timeouts_s) > 4:
            return Done()
        error = Unreachable("no reply in time")
        error.is_overdue = True
        raise error

    transport: Any = SimpleNamespace(call=call)
    peers = Peers(transport, timeout_s=0.5)
    heartbeat = AttemptsRunning("job", Member(Address("me", 1), 1), ())
    for message in (*[heartbeat] * 4, Ping(), *[heartbeat] * 99):
        with suppress(Unreachable):
            peers.send(master, message)
    assert timeouts_s[:6] == [0.5, 1.5, 3.5, 5.5, 0.5, 5.5]
    assert min(timeouts_s[6:]) == 0.5
