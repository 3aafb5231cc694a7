"""A node wastes no threads on disconnected callers, and callers do not flood a slow node."""

from __future__ import annotations

import socket
import sys
import threading

import pytest
from raw_pyro import (
    CALL,
    HELLO_FRAME,
    INVOKE,
    PING_REQUEST,
    WAIT_S,
    Node,
    RawClient,
    RawClients,
    Transports,
)
from waiting import eventually

from map_reduce.dht.transport import connection_pool, wire
from map_reduce.dht.transport.connection_pool import DirectDialer
from map_reduce.dht.transport.peers import Peers
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.pyro_server import ConnectionServer, ServedChannel
from map_reduce.errors import NotListening, Unreachable
from map_reduce.messages import Done, Ping
from map_reduce.messages.identifiers import Address

SHORT_S = 0.01
CALLS = 20


class DeafNode:
    """A node that leaves connections in its listen backlog until :meth:`recover` is called."""

    def __init__(self, transport: PyroTransport) -> None:
        self.transport = transport
        self.address = transport.listen(Address("127.0.0.1", 0))
        self.listener: socket.socket = transport._daemons[0].transportServer.sock
        self.listener.listen(128)

    def recover(self) -> None:
        self.transport.serve(lambda request: Done())


class CountingDialer(DirectDialer):
    """A dialer that records the connections that it opens."""

    def __init__(self) -> None:
        super().__init__()
        self.made: list[socket.socket] = []

    def connect(self, address: Address, deadline: float) -> socket.socket:
        self.made.append(sock := super().connect(address, deadline))
        return sock


@pytest.fixture
def deaf(transport: Transports) -> DeafNode:
    return DeafNode(transport())


@pytest.fixture
def dialer() -> CountingDialer:
    return CountingDialer()


@pytest.fixture
def caller(
    transport: Transports, dialer: CountingDialer, deaf: DeafNode, monkeypatch: pytest.MonkeyPatch
) -> PyroTransport:
    """A transport whose calls to the stalled node timed out, with a handshake still pending."""
    monkeypatch.setattr(connection_pool, "HANDSHAKE_TIMEOUT_S", WAIT_S)
    monkeypatch.setattr(connection_pool, "BACKGROUND_CONNECT_S_MAX", WAIT_S)
    made = transport(dialer=dialer)
    for _ in range(CALLS):
        with pytest.raises(Unreachable) as failure:
            made.call(deaf.address, PING_REQUEST, SHORT_S)
        assert failure.value.is_overdue
    eventually(lambda: len(dialer.made) >= 2)
    return made


def greeting_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if " greeting of " in thread.name]


@pytest.mark.skipif(sys.platform != "linux", reason="others may hide an end behind unread bytes")
def test_disconnected_callers_are_not_assigned_threads(
    deaf: DeafNode, client: PyroTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    served: list[ServedChannel] = []
    serve = ConnectionServer._serve

    def count(server: ConnectionServer, channel: ServedChannel) -> None:
        served.append(channel)
        serve(server, channel)

    monkeypatch.setattr(ConnectionServer, "_serve", count)
    for number in range(60):
        raw_client = RawClient(deaf.address)
        raw_client.send(HELLO_FRAME if number % 3 else b"")
        raw_client.close() if number % 2 else raw_client.reset()
    deaf.recover()
    assert client.call(deaf.address, PING_REQUEST, WAIT_S) == Done()
    assert len(served) == 1


def test_request_is_handled_even_if_caller_has_disconnected(
    node: Node, raw_clients: RawClients
) -> None:
    raw_client = raw_clients(node.address)
    raw_client.handshake()
    raw_client.send(RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    raw_client.close()
    eventually(lambda: node.handled == [Ping()])


def test_calls_to_slow_node_share_one_handshake_and_reuse_its_connection(
    deaf: DeafNode, caller: PyroTransport, dialer: CountingDialer
) -> None:
    assert len(dialer.made) == 2
    deaf.recover()
    assert caller.call(deaf.address, PING_REQUEST, WAIT_S) == Done()
    assert len(dialer.made) == 2


def test_next_call_detects_shutdown_of_slow_node(deaf: DeafNode, caller: PyroTransport) -> None:
    deaf.transport.close()
    with pytest.raises(NotListening):
        caller.call(deaf.address, PING_REQUEST, WAIT_S / 2)


def test_slow_node_does_not_delay_calls_to_other_nodes(caller: PyroTransport, node: Node) -> None:
    assert caller.call(node.address, PING_REQUEST, WAIT_S / 2) == Done()


def test_close_aborts_background_handshake(caller: PyroTransport) -> None:
    assert greeting_threads()
    caller.close()
    assert not greeting_threads()


def test_background_handshake_is_not_retried_without_new_calls(
    deaf: DeafNode, client: PyroTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_pool, "HANDSHAKE_TIMEOUT_S", SHORT_S)
    with pytest.raises(Unreachable):
        client.call(deaf.address, PING_REQUEST, SHORT_S)
    eventually(lambda: not greeting_threads())


def test_peer_is_marked_overdue_on_timeout_but_not_on_refused_connection(
    deaf: DeafNode, client: PyroTransport, transport: Transports
) -> None:
    peers = Peers(client, timeout_s=SHORT_S)
    before_s = peers.overdue_at_s
    with pytest.raises(NotListening):
        peers.send(transport().listen(Address("127.0.0.1", 0)), Ping())
    assert peers.overdue_at_s == before_s
    with pytest.raises(Unreachable):
        peers.send(deaf.address, Ping())
    assert peers.overdue_at_s > before_s
