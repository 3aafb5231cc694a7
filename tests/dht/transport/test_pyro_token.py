"""Token authentication admits only token holders, and resists replay and relay attacks."""

from __future__ import annotations

import contextlib
import logging
import socket
import struct
import threading

import pytest
from raw_pyro import (
    CALL,
    CONNECT,
    CONNECTFAIL,
    INVOKE,
    PIECE_REQUEST,
    PING_REQUEST,
    TOKEN,
    WAIT_S,
    Impostor,
    Node,
    RawClient,
    RawClients,
    Transports,
    compute_proof,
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
            stranger.call(node.address, request, WAIT_S)
    assert node.handled == []
    node.assert_unharmed()


def test_wrong_token_proof_closes_connection(node: Node, raw_clients: RawClients) -> None:
    raw_client = raw_clients(node.address)
    assert raw_client.handshake(secret=OTHER.secret)[6:8] == struct.pack("!H", CONNECTFAIL)
    raw_client.send(RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    assert raw_client.receive() == b""
    assert node.handled == []


def test_captured_proof_cannot_be_replayed(node: Node, raw_clients: RawClients) -> None:
    overheard: list[bytes] = []
    honest = raw_clients(node.address)
    honest.send = lambda data: overheard.append(data) or RawClient.send(honest, data)  # type: ignore[method-assign,func-returns-value]
    assert b"bulk" in honest.handshake()
    again = raw_clients(node.address)
    again.send(overheard[0])
    assert b"map-reduce/13" in again.receive()
    again.send(overheard[1])
    assert again.receive()[6:8] == struct.pack("!H", CONNECTFAIL)


def test_server_proof_cannot_be_reflected_by_caller(node: Node, raw_clients: RawClients) -> None:
    raw_client = raw_clients(node.address)
    raw_client.send(RawClient.frame(CONNECT, b"hmap-reduce/13 control " + b"1" * 32))
    proof = raw_client.receive()[25:].split(b" ")[2]
    raw_client.send(RawClient.frame(CONNECT, b"h" + proof))
    assert raw_client.receive()[6:8] == struct.pack("!H", CONNECTFAIL)


def test_empty_zero_or_missing_proof_is_rejected(node: Node, raw_clients: RawClients) -> None:
    for second in (
        RawClient.frame(CONNECT, b"h"),
        RawClient.frame(CONNECT, b"h" + b"0" * 64),
        RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)),
    ):
        raw_client = raw_clients(node.address)
        raw_client.send(RawClient.frame(CONNECT, b"hmap-reduce/13 control " + b"1" * 32) + second)
        raw_client.receive()
        assert b"bulk" not in raw_client.receive()
    assert node.handled == []


def test_man_in_the_middle_on_other_port_cannot_relay_requests(
    node: Node, transport: Transports, impostor: Impostor
) -> None:
    carried: list[bytes] = []

    def forward(sock: socket.socket) -> None:
        upstream = socket.create_connection((node.address.host, node.address.port), WAIT_S)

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
            back.join(WAIT_S)

    address = impostor(forward)
    with pytest.raises(NotTrusted):
        transport().call(address, PING_REQUEST, WAIT_S)
    assert node.handled == []
    assert b"bulk" not in b"".join(carried)


def test_token_is_never_sent_or_logged(
    node: Node, raw_clients: RawClients, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.DEBUG):
        raw_client = raw_clients(node.address)
        sent_bytes: list[bytes] = []
        raw_client.send = lambda data: sent_bytes.append(data) or RawClient.send(raw_client, data)  # type: ignore[method-assign,func-returns-value]
        sent_bytes.append(raw_client.handshake())
        sent_bytes.append(raw_clients(node.address).handshake(secret=OTHER.secret))
    text = caplog.text + repr(TOKEN) + str(TOKEN)
    for secret in (TOKEN.secret, TOKEN.secret.hex().encode(), repr(TOKEN.secret).encode()):
        assert secret not in b"".join(sent_bytes) + text.encode()


def test_token_authentication_is_limited_to_loopback(transport: Transports) -> None:
    with pytest.raises(ConfigError) as caught:
        transport().listen(Address("10.0.0.5", 0))
    assert "map-reduce certs init" in str(caught.value)
    assert "map-reduce certs issue NAME --host 10.0.0.5" in str(caught.value)
    with pytest.raises(Unreachable, match="only nodes on this machine"):
        transport().call(Address("10.0.0.5", 1), PING_REQUEST, WAIT_S)


def test_short_token_is_rejected() -> None:
    with pytest.raises(ConfigError, match="32 bytes"):
        Token(b"secret")


def test_valid_handcrafted_proof_is_accepted(node: Node, raw_clients: RawClients) -> None:
    """This control case shows that the tests above do not pass because of a broken test client."""
    raw_client = raw_clients(node.address)
    raw_client.handshake()
    raw_client.send(RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    assert wire.decode_reply(raw_client.receive()[25:]) == Done()
    assert len(compute_proof(TOKEN.secret, "caller", "", "", ("", 0))) == 64
