"""A node keeps serving despite idle, slow, reset or excess connections."""

from __future__ import annotations

import random
import resource
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from raw_pyro import (
    CALL,
    HANDLERS_MAX,
    HELLO_FRAME,
    INVOKE,
    PIECE_REQUEST,
    PING_REQUEST,
    WAIT_S,
    Node,
    RawClient,
    RawClients,
    Transports,
)
from waiting import eventually

from map_reduce.dht.transport import wire
from map_reduce.dht.transport.channel import BODY_BYTES_MAX
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.pyro_server import (
    ConnectionLimits,
    ConnectionServer,
    ConnectionStage,
    ServedChannel,
)
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import Done
from map_reduce.messages.identifiers import Address


def silent(raw_client: RawClient) -> None:
    pass


def half_a_header(raw_client: RawClient) -> None:
    raw_client.send(HELLO_FRAME[:5])


def half_a_handshake(raw_client: RawClient) -> None:
    raw_client.send(HELLO_FRAME[:-3])


def greeted_and_idle(raw_client: RawClient) -> None:
    raw_client.handshake()


def half_a_request(raw_client: RawClient) -> None:
    raw_client.handshake()
    raw_client.send(RawClient.frame(INVOKE, CALL, size=BODY_BYTES_MAX))


def never_reads_its_replies(raw_client: RawClient) -> None:
    raw_client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    raw_client.handshake()
    ask = RawClient.frame(INVOKE, CALL + wire.encode_request(PIECE_REQUEST))
    raw_client.send(ask * 8)


@pytest.mark.parametrize(
    "behave",
    [
        silent,
        half_a_header,
        half_a_handshake,
        greeted_and_idle,
        half_a_request,
        never_reads_its_replies,
    ],
    ids=lambda behave: behave.__name__,
)
def test_excess_idle_connections_do_not_block_callers(
    node: Node, raw_clients: RawClients, behave: Callable[[RawClient], None]
) -> None:
    for _ in range(5 * HANDLERS_MAX):
        behave(raw_clients(node.address))
    eventually(lambda: node.threads() >= HANDLERS_MAX)
    node.assert_unharmed()
    eventually(lambda: node.threads() <= HANDLERS_MAX)


def test_node_survives_garbage_and_resets_at_connection_limit(
    node: Node, raw_clients: RawClients
) -> None:
    for _ in range(HANDLERS_MAX):
        raw_clients(node.address).handshake()
    for number in range(200):
        raw_client = raw_clients(node.address)
        raw_client.send(b"\xff" * (number % 25))
        raw_client.reset()
    node.assert_unharmed()


def test_node_survives_resets_while_all_handlers_are_busy(
    node: Node, client: PyroTransport, raw_clients: RawClients
) -> None:
    node.pause.clear()
    busy = [raw_clients(node.address) for _ in range(HANDLERS_MAX)]
    for raw_client in busy:
        raw_client.handshake()
        raw_client.send(RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    eventually(lambda: len(node.handled) == HANDLERS_MAX)
    for number in range(200):
        raw_client = raw_clients(node.address)
        raw_client.send(b"\xff" * (number % 25))
        raw_client.reset()
    turned_away = raw_clients(node.address)
    assert turned_away.receive() == b""
    with pytest.raises(Unreachable):
        client.call(node.address, PING_REQUEST, WAIT_S)
    node.pause.set()
    # No connection with a request in progress was dropped.
    for raw_client in busy:
        assert wire.decode_reply(raw_client.receive()[25:]) == Done()
    node.assert_unharmed()


def test_error_accepting_one_connection_does_not_affect_later_connections(
    node: Node,
    raw_clients: RawClients,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    real = ConnectionServer._admit
    failures = iter([MemoryError(), OSError("odd"), RuntimeError("can't start new thread")])

    def admit(server: ConnectionServer, channel: ServedChannel) -> bool:
        for failure in failures:
            raise failure
        return real(server, channel)

    monkeypatch.setattr(ConnectionServer, "_admit", admit)
    for _ in range(3):
        assert raw_clients(node.address).receive() == b""
    eventually(lambda: caplog.text.count("a connection could not be accepted") == 3)
    node.assert_unharmed()


def test_node_recovers_from_file_descriptor_exhaustion(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket() as newcomer:
        resource.setrlimit(resource.RLIMIT_NOFILE, (newcomer.fileno() + 1, hard))
        try:
            newcomer.connect((node.address.host, node.address.port))
            eventually(lambda: "cannot accept a connection" in caplog.text)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    node.assert_unharmed()


def test_connection_becomes_idle_after_reply(node: Node, client: PyroTransport) -> None:
    client.call(node.address, PING_REQUEST, WAIT_S)
    eventually(lambda: node.stages() == [ConnectionStage.IDLE])


def test_eviction_closes_longest_idle_connection_and_keeps_busy_connection(
    node: Node, raw_clients: RawClients
) -> None:
    node.pause.clear()
    working = raw_clients(node.address)
    working.handshake()
    working.send(RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    eventually(lambda: len(node.handled) == 1)
    sending = raw_clients(node.address)
    half_a_request(sending)
    eventually(lambda: ConnectionStage.RECEIVING in node.stages())
    idle = [raw_clients(node.address) for _ in range(HANDLERS_MAX - 2)]
    for number, raw_client in enumerate(idle, 1):
        raw_client.handshake()
        eventually(lambda expected=number: node.stages().count(ConnectionStage.IDLE) == expected)  # type: ignore[misc]
    quiet = raw_clients(node.address)
    # The longest-idle connection was evicted to admit ``quiet``.
    assert idle[0].receive() == b""
    raw_clients(node.address).handshake()
    # ``quiet`` has not completed its handshake, so it is evicted before ``idle[1]``.
    assert quiet.receive() == b""
    node.pause.set()
    assert wire.decode_reply(working.receive()[25:]) == Done()
    idle[1].send(RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    assert wire.decode_reply(idle[1].receive()[25:]) == Done()


def hand_from(host: str, address: Address, raw_clients: RawClients) -> RawClient:
    """Open a raw connection from the given loopback source address."""
    raw_client = raw_clients(address)
    raw_client.close()
    raw_client.sock = socket.create_connection(
        (address.host, address.port), WAIT_S, source_address=(host, 0)
    )
    return raw_client


def greeted(raw_client: RawClient) -> RawClient:
    assert raw_client.handshake()
    return raw_client


ONLY_LINUX = pytest.mark.skipif(
    not hasattr(socket, "SO_BINDTODEVICE"), reason="127.0.0.2 is Linux's alone"
)


@ONLY_LINUX
def test_connection_flood_from_one_address_does_not_block_other_handshakes(
    raw_clients: RawClients, transport: Transports
) -> None:
    node = transport(limits=ConnectionLimits(handshakes_per_address_max=3, handshake_s_max=WAIT_S))
    address = node.listen(Address("127.0.0.1", 0))
    node.serve(lambda request: Done())
    slow = hand_from("127.0.0.3", address, raw_clients)
    settled = greeted(hand_from("127.0.0.2", address, raw_clients))
    flood = [hand_from("127.0.0.2", address, raw_clients) for _ in range(10)]
    for raw_client in flood[:7]:
        assert raw_client.receive() == b""
    for raw_client in (settled, greeted(slow), greeted(flood[-1])):
        raw_client.send(RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
        assert wire.decode_reply(raw_client.receive()[25:]) == Done()


def test_per_address_limits_apply_only_outside_loopback() -> None:
    assert (
        ConnectionLimits.at(Address("127.0.0.1", 1))
        == ConnectionLimits.at(Address("localhost", 1))
        == ConnectionLimits()
    )
    away = ConnectionLimits.at(Address("10.0.0.5", 1))
    assert away.handshakes_per_address_max < away.connections_per_address_max < 256


@ONLY_LINUX
def test_address_at_connection_limit_evicts_only_its_own_connections(
    raw_clients: RawClients, transport: Transports
) -> None:
    node = transport(request_handlers_max=4, limits=ConnectionLimits(connections_per_address_max=2))
    address = node.listen(Address("127.0.0.1", 0))
    node.serve(lambda request: Done())

    others = greeted(hand_from("127.0.0.3", address, raw_clients))
    greedy = [greeted(hand_from("127.0.0.2", address, raw_clients)) for _ in range(6)]
    for raw_client in greedy[:4]:
        assert raw_client.receive() == b""
    for raw_client in (others, *greedy[4:]):
        raw_client.send(RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
        assert wire.decode_reply(raw_client.receive()[25:]) == Done()
        raw_client.close()


@pytest.mark.parametrize("stage", ["handshake", "idle", "frame"])
def test_stalled_connection_times_out_in_every_stage(
    raw_clients: RawClients, transport: Transports, stage: str
) -> None:
    short: dict[str, float] = {f"{stage}_s_max": 0.1}
    node = transport(limits=ConnectionLimits(**short))  # type: ignore[arg-type]
    address = node.listen(Address("127.0.0.1", 0))
    node.serve(lambda request: Done())
    raw_client = raw_clients(address)
    if stage != "handshake":
        assert raw_client.handshake() != b""
    if stage == "frame":
        raw_client.send(RawClient.frame(INVOKE, CALL, size=1000))
    assert raw_client.receive() == b""


@pytest.mark.parametrize("stage", ["greeting", "frame"])
def test_trickling_bytes_does_not_extend_connection_timeout(
    raw_clients: RawClients, transport: Transports, stage: str
) -> None:
    node = transport(limits=ConnectionLimits(handshake_s_max=0.2, frame_s_max=0.2))
    address = node.listen(Address("127.0.0.1", 0))
    node.serve(lambda request: Done())
    raw_client = raw_clients(address)
    data = HELLO_FRAME
    if stage == "frame":
        assert raw_client.handshake() != b""
        data = RawClient.frame(INVOKE, CALL, size=1 << 20) + bytes(1 << 20)
    raw_client.sock.settimeout(0.02)
    ended = False
    for place in range(len(data)):
        try:
            raw_client.sock.send(data[place : place + 1])
            ended = raw_client.sock.recv(100) == b""
        except TimeoutError:
            continue
        except ConnectionError:
            ended = True
        break
    assert ended


@pytest.mark.long
def test_node_keeps_serving_during_concurrent_connection_attacks(
    node: Node, client: PyroTransport
) -> None:
    draw = random.Random(5)
    behaviours = [silent, half_a_header, half_a_handshake, greeted_and_idle, half_a_request]
    made: list[RawClient] = []

    def attack(number: int) -> None:
        raw_client = RawClient(node.address)
        made.append(raw_client)
        behaviours[number % len(behaviours)](raw_client)
        if draw.random() < 0.5:
            raw_client.reset()

    answered = 0
    with ThreadPoolExecutor(4) as threads:
        attacks = [threads.submit(attack, number) for number in range(200)]
        while not all(attack.done() for attack in attacks):
            try:
                answered += client.call(node.address, PING_REQUEST, WAIT_S) == Done()
            except ClusterError:
                # Occasional rejections are acceptable, as long as some calls succeed.
                continue
    for raw_client in made:
        raw_client.close()
    assert answered
    node.assert_unharmed()
