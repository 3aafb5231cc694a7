"""How a joining node finds its position despite stale neighbours, and how long it retries."""

from types import SimpleNamespace

import pytest

from map_reduce.dht.ring import join, service
from map_reduce.dht.ring.join import BUSY_MAX, find_join_position
from map_reduce.dht.ring.service import JOIN_S_MAX, SLOW_JOIN_S_MAX, RingService
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Refused, Unreachable
from map_reduce.messages import Busy, FindSuccessor, Neighbours, Ping, Rejected, Route
from map_reduce.messages.identifiers import Address, Member

A, B, ME, OWNER = sorted(
    (Member(Address("node", port), 2) for port in range(4)), key=lambda member: member.identifier
)
OLD_ME = Member(ME.address, 1)


def find(*script):
    """Find ME's position. ``script`` has each expected peer with its reply or error, in order."""
    remaining = [*script]

    def execute(ask):
        if isinstance(ask.message, FindSuccessor):
            return Route(owns=True, members=(OWNER,))
        peer, reply = remaining.pop(0)
        assert ask.peer == peer
        if isinstance(reply, Exception):
            raise reply
        return reply

    position = perform(find_join_position(ME, [A.address]), execute)
    assert remaining == []
    return position


def says(member, predecessor, *successors):
    return member, Neighbours(member, predecessor, successors)


def test_join_follows_successors_from_stale_predecessor(monkeypatch):
    script = says(OWNER, A, A), says(A, OWNER, B, OWNER), says(B, A, OLD_ME, OWNER, A)
    monkeypatch.setattr(join, "STEPS_MAX", 2)
    assert find(*script) == (B, (OWNER, A))
    monkeypatch.setattr(join, "STEPS_MAX", 1)
    with pytest.raises(Refused, match="found no place"):
        find(*script)


def test_join_does_not_query_own_earlier_incarnation_or_lone_owner_again():
    for predecessor in (None, OLD_ME, OWNER):
        for successor in (OLD_ME, OWNER):
            assert find(says(OWNER, predecessor, successor)) == (OWNER, (OWNER,))


def test_join_queries_owner_again_if_its_predecessor_is_not_in_ring():
    for reply in (Unreachable("down"), says(B, None)[1], says(Member(B.address, 3), A, OWNER)[1]):
        script = says(OWNER, B, B), (B, reply), says(OWNER, A, A), says(A, OWNER, OWNER)
        assert find(*script) == (A, (OWNER,))


def test_join_retries_busy_member_up_to_limit_but_not_rejecting_member():
    busy = [(OWNER, Busy())] * BUSY_MAX
    assert find(*busy[1:], says(OWNER, OWNER, OWNER)).predecessor == OWNER
    with pytest.raises(Refused, match="is busy"):
        find(*busy)
    with pytest.raises(Refused, match="refused to list"):
        find((OWNER, Rejected("no")))


def test_join_timeouts_double_and_time_limit_grows_only_if_members_are_slow(monkeypatch):
    monkeypatch.setattr(service, "JOIN_RETRY_S", 0)

    def attempt(slow_attempts):
        timeouts = []

        def ask(effect, timeout_s):
            timeouts.append(timeout_s)
            if len(timeouts) <= slow_attempts:
                peers.overdue_at_s = len(timeouts)
            raise Unreachable("timeout")

        def ping(seeds):
            yield Ask(seeds[0], Ping())

        # Each attempt takes one second.
        clock = SimpleNamespace(now_s=lambda: 100 + len(timeouts))
        peers = SimpleNamespace(ask=ask, timeout_s=1.0, overdue_at_s=0)
        with pytest.raises(Unreachable):
            RingService(SimpleNamespace(join=ping), peers, clock, interval_s=1).join([A.address])
        return timeouts[:6], len(timeouts) - 1

    assert attempt(0) == ([1, 1, 1, 1, 1, 1], JOIN_S_MAX)
    assert attempt(1) == ([1, 2, 2, 2, 2, 2], SLOW_JOIN_S_MAX)
    assert attempt(9) == ([1, 2, 4, 8, 10, 10], SLOW_JOIN_S_MAX)
