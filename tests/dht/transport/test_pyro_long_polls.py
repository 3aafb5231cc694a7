"""Long polls over Pyro4: keepalives, timeouts and disconnected callers."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from Pyro4 import message
from raw_pyro import (
    CALL,
    HANDLERS_MAX,
    INVOKE,
    PING,
    PING_REQUEST,
    RESULT,
    TOKEN,
    WAIT_S,
    Impostor,
    RawClient,
    RawClients,
    Transports,
    accept_handshake_and_request,
)
from waiting import eventually

from map_reduce.dht.transport import connection_pool, pyro_server, wire
from map_reduce.dht.transport.channel import Frame
from map_reduce.dht.transport.connection_pool import Connection
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.pyro_server import ConnectionLimits
from map_reduce.errors import ProtocolError, Unreachable
from map_reduce.messages import Done, GetJob, Message, Ping, Request
from map_reduce.messages.identifiers import Address
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.scheduling.master.long_poll import LongPolls

LONG_S = 3600.0
HELD = Request("", None, GetJob("a job", hold_s=LONG_S))
ASKED_AT_WORK = RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST))
ASKED = RawClient.frame(INVOKE, CALL + wire.encode_request(HELD), sequence=5)


class HoldingNode:
    """A node that keeps long polls open until it is notified that their job has changed."""

    def __init__(self) -> None:
        self.changes = ChangeListeners()
        self.holds = LongPolls(self.changes, lambda message: False, lambda name: False, holds_max=9)
        self.transport = PyroTransport(TOKEN)
        self.address = self.transport.listen(Address("127.0.0.1", 0))
        self.transport.serve(lambda request: Done(), self.holds.try_hold)


@pytest.fixture
def holding() -> Iterator[HoldingNode]:
    node = HoldingNode()
    yield node
    node.transport.close()


def kind_of(frame: bytes) -> int:
    return int.from_bytes(frame[6:8], "big")


def test_node_sends_keepalives_until_reply(
    holding: HoldingNode, raw_clients: RawClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pyro_server, "HOLD_HEARTBEAT_S", 0.01)
    raw_client = raw_clients(holding.address)
    raw_client.handshake()
    raw_client.send(ASKED)
    frame_bytes = len(RawClient.frame(PING))
    for _ in range(3):
        sign = raw_client.sock.recv(frame_bytes, socket.MSG_WAITALL)
        assert kind_of(sign) == PING
        assert sign == RawClient.frame(PING, sequence=5)
    holding.changes.notify("a job")
    while kind_of(frame := raw_client.sock.recv(frame_bytes, socket.MSG_WAITALL)) == PING:
        pass
    assert kind_of(frame) == RESULT


@pytest.mark.parametrize(
    "leave", [RawClient.close, RawClient.reset, lambda raw_client: raw_client.send(ASKED)]
)
def test_long_poll_is_released_when_caller_disconnects(
    holding: HoldingNode,
    raw_clients: RawClients,
    monkeypatch: pytest.MonkeyPatch,
    leave: Callable[[RawClient], None],
) -> None:
    monkeypatch.setattr(pyro_server, "HOLD_HEARTBEAT_S", 0.05)
    raw_client = raw_clients(holding.address)
    raw_client.handshake()
    raw_client.send(ASKED)
    eventually(lambda: len(holding.holds._open) == 1)
    leave(raw_client)
    eventually(lambda: not holding.holds._open)
    assert not holding.changes._waiting


def test_long_polls_do_not_count_toward_connection_limit_and_are_not_evicted(
    raw_clients: RawClients, transport: Transports, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Suppress keepalives, so that the callers receive only replies.
    monkeypatch.setattr(pyro_server, "HOLD_HEARTBEAT_S", LONG_S)
    changes = ChangeListeners()
    holds = LongPolls(changes, lambda message: False, lambda name: False, holds_max=100)
    node = transport(
        request_handlers_max=HANDLERS_MAX,
        limits=ConnectionLimits(connections_per_address_max=HANDLERS_MAX),
    )
    address = node.listen(Address("127.0.0.1", 0))
    at_work, go_on = threading.Semaphore(0), threading.Event()

    def handle(request: Request) -> Message:
        at_work.release()
        if isinstance(request.body, Ping):
            go_on.wait(WAIT_S)
        return Done()

    def asking(frame: bytes) -> RawClient:
        raw_client = raw_clients(address)
        raw_client.handshake()
        raw_client.send(frame)
        return raw_client

    node.serve(handle, holds.try_hold)
    held = [asking(ASKED) for _ in range(HANDLERS_MAX)]
    eventually(lambda: len(holds._open) == HANDLERS_MAX)
    held += [asking(ASKED) for _ in range(HANDLERS_MAX)]
    eventually(lambda: len(holds._open) == 2 * HANDLERS_MAX)
    busy = [asking(ASKED_AT_WORK) for _ in range(HANDLERS_MAX)]
    for _ in range(HANDLERS_MAX):
        assert at_work.acquire(timeout=WAIT_S)
    # Every connection is busy or in a long poll, so the new connection is rejected.
    assert raw_clients(address).receive() == b""
    assert len(holds._open) == 2 * HANDLERS_MAX
    go_on.set()
    changes.notify("a job")
    for raw_client in held + busy:
        assert wire.decode_reply(raw_client.receive()[25:]) == Done()


def in_a_thread(caller: PyroTransport, address: Address, timeout_s: float) -> None:
    """Make a long-poll call in a thread, so that the test fails instead of hanging."""
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(caller.call, address, HELD, timeout_s)
        try:
            call.result(WAIT_S)
        finally:
            caller.close()


def test_long_poll_fails_when_keepalives_stop(
    impostor: Impostor, transport: Transports, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_pool, "HOLD_HEARTBEAT_S", 0.05)
    over = threading.Event()

    def silent(sock: socket.socket) -> None:
        accept_handshake_and_request(sock)
        sock.sendall(RawClient.frame(PING, sequence=1) * 3)
        over.wait(WAIT_S)

    address = impostor(silent)
    try:
        with pytest.raises(Unreachable, match="no sign of life"):
            in_a_thread(transport(), address, 0.5)
    finally:
        over.set()


@pytest.mark.parametrize("sequence", [1, 2])
def test_client_skips_keepalives_and_validates_reply_sequence_number(
    impostor: Impostor, transport: Transports, sequence: int
) -> None:
    def alive(sock: socket.socket) -> None:
        accept_handshake_and_request(sock)
        result = RawClient.frame(RESULT, b"b" + wire.encode_reply(Done()), sequence=sequence)
        sock.sendall(RawClient.frame(PING, sequence=1) * 3 + result)

    address = impostor(alive)
    if sequence == 1:
        assert transport().call(address, HELD, WAIT_S) == Done()
    else:
        with pytest.raises(ProtocolError, match="reply 2 to request 1"):
            transport().call(address, HELD, WAIT_S)


def test_each_keepalive_extends_deadline_up_to_long_poll_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = SimpleNamespace(now_s=100.0)
    deadlines = []

    class Scripted(Connection):
        def send(self, *args: object) -> None:
            pass

        def receive(self, kinds: object, deadline: float, *rest: object) -> Frame:
            deadlines.append(deadline)
            clock.now_s += 1.0
            if len(deadlines) < 5:
                return Frame(message.MSG_PING, 1, bytearray())
            raise TimeoutError("the time is up")

    monkeypatch.setattr(connection_pool, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    with socket.socket() as sock:
        connection = Scripted(Address("127.0.0.1", 1), sock)
        with pytest.raises(TimeoutError):
            connection.ask(b"", 100.5, 3.0)
    assert deadlines == [101.5, 102.5, 103.5, 103.5, 103.5]
