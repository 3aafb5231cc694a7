"""Token authentication admits only token holders, and resists replay and relay attacks."""

from __future__ import annotations

import contextlib
import logging
import socket
import struct
import threading

import pytest
from pyro_by_hand import (
    CALL,
    CONNECT,
    CONNECTFAIL,
    INVOKE,
    PATIENCE_S,
    PIECE_REQUEST,
    PING_REQUEST,
    TOKEN,
    Hand,
    Hands,
    Impostor,
    Node,
    Transports,
    proof_by_hand,
)

from map_reduce.dht.transport import wire
from map_reduce.dht.transport.credentials import Token
from map_reduce.errors import ConfigError, NotTrusted, Unreachable
from map_reduce.messages import Done
from map_reduce.messages.identifiers import Address

OTHER = Token(bytes(32))


def test_client_with_wrong_token_gets_clear_error(node: Node, transport: Transports) -> None:
    stranger = transport(OTHER)
    for request in (PING_REQUEST, PIECE_REQUEST):
        with pytest.raises(NotTrusted, match=r"does not have this user's token"):
            stranger.call(node.address, request, PATIENCE_S)
    assert node.handled == []
    node.assert_unharmed()


def test_wrong_token_proof_closes_connection(node: Node, hands: Hands) -> None:
    hand = hands(node.address)
    assert hand.greet(secret=OTHER.secret)[6:8] == struct.pack("!H", CONNECTFAIL)
    hand.send(Hand.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    assert hand.receive() == b""
    assert node.handled == []


def test_captured_proof_cannot_be_replayed(node: Node, hands: Hands) -> None:
    overheard: list[bytes] = []
    honest = hands(node.address)
    honest.send = lambda data: overheard.append(data) or Hand.send(honest, data)  # type: ignore[method-assign,func-returns-value]
    assert b"bulk" in honest.greet()
    again = hands(node.address)
    again.send(overheard[0])
    assert b"map-reduce/10" in again.receive()
    again.send(overheard[1])
    assert again.receive()[6:8] == struct.pack("!H", CONNECTFAIL)


def test_server_proof_cannot_be_reflected_by_caller(node: Node, hands: Hands) -> None:
    hand = hands(node.address)
    hand.send(Hand.frame(CONNECT, b"hmap-reduce/10 control " + b"1" * 32))
    proof = hand.receive()[25:].split(b" ")[2]
    hand.send(Hand.frame(CONNECT, b"h" + proof))
    assert hand.receive()[6:8] == struct.pack("!H", CONNECTFAIL)


def test_empty_zero_or_missing_proof_is_rejected(node: Node, hands: Hands) -> None:
    for second in (
        Hand.frame(CONNECT, b"h"),
        Hand.frame(CONNECT, b"h" + b"0" * 64),
        Hand.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)),
    ):
        hand = hands(node.address)
        hand.send(Hand.frame(CONNECT, b"hmap-reduce/10 control " + b"1" * 32) + second)
        hand.receive()
        assert b"bulk" not in hand.receive()
    assert node.handled == []


def test_man_in_the_middle_on_other_port_cannot_relay_requests(
    node: Node, transport: Transports, impostor: Impostor
) -> None:
    carried: list[bytes] = []

    def forward(sock: socket.socket) -> None:
        upstream = socket.create_connection((node.address.host, node.address.port), PATIENCE_S)

        def pump(source: socket.socket, target: socket.socket) -> None:
            with contextlib.suppress(OSError):
                while data := source.recv(65536):
                    carried.append(data)
                    target.sendall(data)
                target.shutdown(socket.SHUT_RDWR)

        with upstream:
            back = threading.Thread(target=pump, args=(upstream, sock), daemon=True)
            back.start()
            pump(sock, upstream)
            back.join(PATIENCE_S)

    address = impostor(forward)
    with pytest.raises(NotTrusted):
        transport().call(address, PING_REQUEST, PATIENCE_S)
    assert node.handled == []
    assert b"bulk" not in b"".join(carried)


def test_token_is_never_sent_or_logged(
    node: Node, hands: Hands, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.DEBUG):
        hand = hands(node.address)
        sent_bytes: list[bytes] = []
        hand.send = lambda data: sent_bytes.append(data) or Hand.send(hand, data)  # type: ignore[method-assign,func-returns-value]
        sent_bytes.append(hand.greet())
        sent_bytes.append(hands(node.address).greet(secret=OTHER.secret))
    text = caplog.text + repr(TOKEN) + str(TOKEN)
    for secret in (TOKEN.secret, TOKEN.secret.hex().encode(), repr(TOKEN.secret).encode()):
        assert secret not in b"".join(sent_bytes) + text.encode()


def test_token_authentication_is_limited_to_loopback(transport: Transports) -> None:
    with pytest.raises(ConfigError) as caught:
        transport().listen(Address("10.0.0.5", 0))
    assert "map-reduce certs init" in str(caught.value)
    assert "map-reduce certs issue NAME --host 10.0.0.5" in str(caught.value)
    with pytest.raises(Unreachable, match="only nodes on this machine"):
        transport().call(Address("10.0.0.5", 1), PING_REQUEST, PATIENCE_S)


def test_short_token_is_rejected() -> None:
    with pytest.raises(ConfigError, match="32 bytes"):
        Token(b"secret")


def test_valid_handcrafted_proof_is_accepted(node: Node, hands: Hands) -> None:
    """This control case shows that the tests above do not pass because of a broken test client."""
    hand = hands(node.address)
    hand.greet()
    hand.send(Hand.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    assert wire.decode_reply(hand.receive()[25:]) == Done()
    assert len(proof_by_hand(TOKEN.secret, "caller", "", "", ("", 0))) == 64
