"""The connection pool's reuse and eviction, and pipelining, with fake connections and time."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from map_reduce.dht.transport import connection_pool, wire
from map_reduce.dht.transport.channel import Frame
from map_reduce.dht.transport.connection_pool import (
    CONNECTION_S_MAX,
    SURPLUS_IDLE_S_MAX,
    Connection,
    ConnectionPool,
    PyroPostedRequest,
)
from map_reduce.dht.transport.frame_body import RESULT_HEAD
from map_reduce.dht.transport.handshake import CONTROL, BulkPlane
from map_reduce.errors import ProtocolError, Unreachable
from map_reduce.messages import Done, Ping, Request
from map_reduce.messages.identifiers import Address

A, B, C = (Address(host, 1) for host in "abc")
PING = Request("c", None, Ping())


class FakeConnection(Connection):
    """A connection without a socket. ``traffic`` has a ">" per request and a "<" per reply."""

    def __init__(self, address, sock):
        super().__init__(address, SimpleNamespace(family=None, setsockopt=lambda *option: None))
        self.state, self.traffic, self.unanswered = "open", "", []
        self.error = None

    def is_quiet(self):
        return self.state == "open"

    def abort(self):
        self.state = "aborted"

    def close(self):
        self.state = "closed"

    def send(self, kind, sequence, head, body, deadline):
        if self.error:
            raise self.error
        self.traffic += ">"
        self.unanswered.append(sequence)
        return 10

    def receive(self, kinds, deadline):
        if self.error:
            raise self.error
        self.traffic += "<"
        return Frame(kinds[0], self.unanswered.pop(0), RESULT_HEAD + wire.encode_reply(Done()))


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=1000.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(connection_pool, "time", clock)
    return clock


@pytest.fixture
def pool(clock, monkeypatch):
    monkeypatch.setattr(connection_pool, "Connection", FakeConnection)
    monkeypatch.setattr(connection_pool, "handshake_with_daemon", lambda *arguments: "welcome")
    dialer = SimpleNamespace(dial=lambda address, deadline: nullcontext(), close=lambda: None)
    return ConnectionPool(None, 3, 60.0, compresses=False, dialer=dialer)


def add_idle(pool, *addresses):
    connections = [pool.open(address, CONTROL, 0.0) for address in addresses]
    for connection in connections:
        pool.release(connection)
    return connections


def states(connections):
    return " ".join(connection.state for connection in connections)


def test_pool_keeps_and_prefers_most_recently_used_connections(pool):
    connections = add_idle(pool, A, A, A, B)
    assert states(connections) == "closed open open open"
    assert [pool.take(A) for _ in range(3)] == [connections[2], connections[1], None]


def test_surplus_connections_expire_before_long_lived_ones(pool, clock):
    pool.long_lived_max = 1
    connections = add_idle(pool, A, A, B)
    for idle_s, expected in (
        (SURPLUS_IDLE_S_MAX - 0.5, "open open open"),
        (SURPLUS_IDLE_S_MAX, "closed closed open"),
        (59.5, "closed closed open"),
        (60.0, "closed closed closed"),
    ):
        clock.now_s = 1000.0 + idle_s
        assert pool.take(C) is None
        assert states(connections) == expected


def test_old_or_disconnected_connections_are_skipped(pool, clock):
    old = pool.open(A, CONTROL, 0.0)
    clock.now_s += CONNECTION_S_MAX + 1
    old.ask(b"", 0.0)
    assert old.used_at == clock.now_s
    good, lost = add_idle(pool, A, A)
    lost.abort()
    pool.release(old)
    assert pool.take(A) is good
    assert states([old, lost]) == "closed closed"


def test_dropping_and_closing_affect_idle_and_busy_connections_differently(pool):
    connections = add_idle(pool, A, B, A)
    taken, opened = pool.take(A), pool.open(C, CONTROL, 0.0)
    pool.drop_idle(A)
    assert states(connections) == "closed open open"
    pool.close()
    assert states([*connections, opened]) == "closed closed aborted aborted"
    pool.release(taken)
    assert (taken.state, pool.take(A)) == ("closed", None)
    with pytest.raises(OSError, match="was closed"):
        pool.open(A, CONTROL, 0.0)


def test_least_recently_announced_bulk_plane_is_evicted(pool, monkeypatch):
    monkeypatch.setattr(connection_pool, "PEERS_REMEMBERED_MAX", 2)
    for port, peer in enumerate((A, B, A, C)):
        pool.remember(peer, BulkPlane(port, "x"))
    assert [*map(pool.bulk_plane, (A, B, C))] == [(2, "x"), None, (3, "x")]
    pool.forget(A)
    assert pool.bulk_plane(A) is None


def test_series_limits_outstanding_requests_and_stops_on_demand(monkeypatch):
    for requests_max, bytes_max, continues, traffic in (
        (2, 99, True, ">><><><<"),
        (9, 30, True, ">>><><<<"),
        (2, 99, False, ">><<"),
    ):
        monkeypatch.setattr(connection_pool, "PIPELINED_REQUESTS_MAX", requests_max)
        monkeypatch.setattr(connection_pool, "PIPELINED_BYTES_MAX", bytes_max)
        connection = FakeConnection(A, None)
        replies = connection.request_series([PING] * 4, lambda _, result=continues: result, 1.0)
        assert (connection.traffic, replies) == (traffic, [Done()] * traffic.count(">"))


def test_posted_request_returns_connection_to_pool_only_after_valid_reply(pool):
    def post():
        connection = pool.open(A, CONTROL, 0.0)
        posted = PyroPostedRequest(pool, connection, A, 0.0)
        assert posted.send(b"")
        return connection, posted

    connection, posted = post()
    assert (posted.read(), pool.take(A)) == (Done(), connection)
    connection.error = OSError("reset")
    assert (posted.send(b""), connection.state) == (False, "closed")
    for error, raised in ((OSError("reset"), Unreachable), (None, ProtocolError)):
        connection, posted = post()
        connection.error, connection.unanswered = error, [7]
        with pytest.raises(raised):
            posted.read()
        assert (connection.state, pool.take(A)) == ("closed", None)
