"""A node keeps serving despite idle, slow, reset or excess connections."""

from __future__ import annotations

import random
import resource
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from pyro_by_hand import (
    CALL,
    FEW,
    GREETING_SENT,
    INVOKE,
    PATIENCE_S,
    PIECE_REQUEST,
    PING_REQUEST,
    Hand,
    Hands,
    Node,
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


def silent(hand: Hand) -> None:
    pass


def half_a_header(hand: Hand) -> None:
    hand.send(GREETING_SENT[:5])


def half_a_greeting(hand: Hand) -> None:
    hand.send(GREETING_SENT[:-3])


def greeted_and_idle(hand: Hand) -> None:
    hand.greet()


def half_a_request(hand: Hand) -> None:
    hand.greet()
    hand.send(Hand.frame(INVOKE, CALL, size=BODY_BYTES_MAX))


def never_reads_its_replies(hand: Hand) -> None:
    hand.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    hand.greet()
    ask = Hand.frame(INVOKE, CALL + wire.encode_request(PIECE_REQUEST))
    hand.send(ask * 8)


@pytest.mark.parametrize(
    "behave",
    [
        silent,
        half_a_header,
        half_a_greeting,
        greeted_and_idle,
        half_a_request,
        never_reads_its_replies,
    ],
    ids=lambda behave: behave.__name__,
)
def test_excess_idle_connections_do_not_block_callers(
    node: Node, hands: Hands, behave: Callable[[Hand], None]
) -> None:
    for _ in range(5 * FEW):
        behave(hands(node.address))
    eventually(lambda: node.threads() >= FEW)
    node.assert_unharmed()
    eventually(lambda: node.threads() <= FEW)


def test_node_survives_garbage_and_resets_at_connection_limit(node: Node, hands: Hands) -> None:
    for _ in range(FEW):
        hands(node.address).greet()
    for number in range(200):
        hand = hands(node.address)
        hand.send(b"\xff" * (number % 25))
        hand.reset()
    node.assert_unharmed()


def test_node_survives_resets_while_all_handlers_are_busy(
    node: Node, client: PyroTransport, hands: Hands
) -> None:
    node.pause.clear()
    busy = [hands(node.address) for _ in range(FEW)]
    for hand in busy:
        hand.greet()
        hand.send(Hand.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    eventually(lambda: len(node.handled) == FEW)
    for number in range(200):
        hand = hands(node.address)
        hand.send(b"\xff" * (number % 25))
        hand.reset()
    turned_away = hands(node.address)
    assert turned_away.receive() == b""
    with pytest.raises(Unreachable):
        client.call(node.address, PING_REQUEST, PATIENCE_S)
    node.pause.set()
    # No connection with a request in progress was dropped.
    for hand in busy:
        assert wire.decode_reply(hand.receive()[25:]) == Done()
    node.assert_unharmed()


def test_error_accepting_one_connection_does_not_affect_later_connections(
    node: Node,
    hands: Hands,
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
        assert hands(node.address).receive() == b""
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
    client.call(node.address, PING_REQUEST, PATIENCE_S)
    eventually(lambda: node.stages() == [ConnectionStage.IDLE])


def test_eviction_closes_longest_idle_connection_and_keeps_busy_connection(
    node: Node, hands: Hands
) -> None:
    node.pause.clear()
    working = hands(node.address)
    working.greet()
    working.send(Hand.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    eventually(lambda: len(node.handled) == 1)
    sending = hands(node.address)
    half_a_request(sending)
    eventually(lambda: ConnectionStage.RECEIVING in node.stages())
    idle = [hands(node.address) for _ in range(FEW - 2)]
    for number, hand in enumerate(idle, 1):
        hand.greet()
        eventually(lambda expected=number: node.stages().count(ConnectionStage.IDLE) == expected)  # type: ignore[misc]
    quiet = hands(node.address)
    # The longest-idle connection was evicted to admit ``quiet``.
    assert idle[0].receive() == b""
    hands(node.address).greet()
    # ``quiet`` has not completed its handshake, so it is evicted before ``idle[1]``.
    assert quiet.receive() == b""
    node.pause.set()
    assert wire.decode_reply(working.receive()[25:]) == Done()
    idle[1].send(Hand.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    assert wire.decode_reply(idle[1].receive()[25:]) == Done()


def hand_from(host: str, address: Address, hands: Hands) -> Hand:
    """Open a raw connection from the given loopback source address."""
    hand = hands(address)
    hand.close()
    hand.sock = socket.create_connection(
        (address.host, address.port), PATIENCE_S, source_address=(host, 0)
    )
    return hand


def greeted(hand: Hand) -> Hand:
    assert hand.greet()
    return hand


ONLY_LINUX = pytest.mark.skipif(
    not hasattr(socket, "SO_BINDTODEVICE"), reason="127.0.0.2 is Linux's alone"
)


@ONLY_LINUX
def test_connection_flood_from_one_address_does_not_block_other_handshakes(
    hands: Hands, transport: Transports
) -> None:
    node = transport(
        limits=ConnectionLimits(handshakes_per_address_max=3, handshake_s_max=PATIENCE_S)
    )
    address = node.listen(Address("127.0.0.1", 0))
    node.serve(lambda request: Done())
    slow = hand_from("127.0.0.3", address, hands)
    settled = greeted(hand_from("127.0.0.2", address, hands))
    flood = [hand_from("127.0.0.2", address, hands) for _ in range(10)]
    for hand in flood[:7]:
        assert hand.receive() == b""
    for hand in (settled, greeted(slow), greeted(flood[-1])):
        hand.send(Hand.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
        assert wire.decode_reply(hand.receive()[25:]) == Done()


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
    hands: Hands, transport: Transports
) -> None:
    node = transport(request_handlers_max=4, limits=ConnectionLimits(connections_per_address_max=2))
    address = node.listen(Address("127.0.0.1", 0))
    node.serve(lambda request: Done())

    others = greeted(hand_from("127.0.0.3", address, hands))
    greedy = [greeted(hand_from("127.0.0.2", address, hands)) for _ in range(6)]
    for hand in greedy[:4]:
        assert hand.receive() == b""
    for hand in (others, *greedy[4:]):
        hand.send(Hand.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
        assert wire.decode_reply(hand.receive()[25:]) == Done()
        hand.close()


@pytest.mark.parametrize("stage", ["handshake", "idle", "frame"])
def test_stalled_connection_times_out_in_every_stage(
    hands: Hands, transport: Transports, stage: str
) -> None:
    short: dict[str, float] = {f"{stage}_s_max": 0.1}
    node = transport(limits=ConnectionLimits(**short))  # type: ignore[arg-type]
    address = node.listen(Address("127.0.0.1", 0))
    node.serve(lambda request: Done())
    hand = hands(address)
    if stage != "handshake":
        assert hand.greet() != b""
    if stage == "frame":
        hand.send(Hand.frame(INVOKE, CALL, size=1000))
    assert hand.receive() == b""


@pytest.mark.parametrize("stage", ["greeting", "frame"])
def test_trickling_bytes_does_not_extend_connection_timeout(
    hands: Hands, transport: Transports, stage: str
) -> None:
    node = transport(limits=ConnectionLimits(handshake_s_max=0.2, frame_s_max=0.2))
    address = node.listen(Address("127.0.0.1", 0))
    node.serve(lambda request: Done())
    hand = hands(address)
    data = GREETING_SENT
    if stage == "frame":
        assert hand.greet() != b""
        data = Hand.frame(INVOKE, CALL, size=1 << 20) + bytes(1 << 20)
    hand.sock.settimeout(0.02)
    ended = False
    for place in range(len(data)):
        try:
            hand.sock.send(data[place : place + 1])
            ended = hand.sock.recv(100) == b""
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
    behaviours = [silent, half_a_header, half_a_greeting, greeted_and_idle, half_a_request]
    made: list[Hand] = []

    def attack(number: int) -> None:
        hand = Hand(node.address)
        made.append(hand)
        behaviours[number % len(behaviours)](hand)
        if draw.random() < 0.5:
            hand.reset()

    answered = 0
    with ThreadPoolExecutor(4) as threads:
        attacks = [threads.submit(attack, number) for number in range(200)]
        while not all(attack.done() for attack in attacks):
            try:
                answered += client.call(node.address, PING_REQUEST, PATIENCE_S) == Done()
            except ClusterError:
                # Occasional rejections are acceptable, as long as some calls succeed.
                continue
    for hand in made:
        hand.close()
    assert answered
    node.assert_unharmed()
