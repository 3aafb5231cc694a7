"""A client rejects invalid data from a malicious server, and does not hang."""

from __future__ import annotations

import pickle
import socket
import threading
import zlib
from collections.abc import Callable

import pytest
from raw_pyro import (
    COMPRESSED,
    CONNECTFAIL,
    CONNECTOK,
    EXCEPTION,
    HELLO_FRAME,
    ITEMSTREAM,
    META_ON_CONNECT,
    PIECE_REQUEST,
    PING_REQUEST,
    RESULT,
    WAIT_S,
    Impostor,
    RawClient,
    accept_handshake_and_request,
    prove_as_daemon,
)
from waiting import take_time

from map_reduce.dht.transport import wire
from map_reduce.dht.transport.channel import BODY_BYTES_MAX
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import ProtocolError, Unreachable
from map_reduce.messages import BlockChunk, Done, Request


def instead_of_a_greeting(answer: bytes, proves: bool) -> Callable[[socket.socket], None]:
    def behave(sock: socket.socket) -> None:
        if proves:
            prove_as_daemon(sock)
        else:
            sock.recv(65536)
        sock.sendall(answer)
        sock.recv(65536)

    return behave


def instead_of_a_reply(answer: bytes) -> Callable[[socket.socket], None]:
    def behave(sock: socket.socket) -> None:
        accept_handshake_and_request(sock)
        sock.sendall(answer)
        sock.recv(65536)

    return behave


PICKLED = pickle.dumps(ValueError("hello"))


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        *(RawClient.frame(CONNECTOK, PICKLED, serializer=number) for number in range(9)),
        RawClient.frame(CONNECTOK, PICKLED),
        RawClient.frame(CONNECTOK, zlib.compress(PICKLED), flags=COMPRESSED),
        RawClient.frame(CONNECTOK, b"hmap-reduce/13 bulk 9 token", flags=META_ON_CONNECT),
        RawClient.frame(CONNECTOK, b"hmap-reduce/13 bulk 9 token", annotations=b"CORR\x00\x00"),
        RawClient.frame(CONNECTOK, b"hmap-reduce/1 bulk 9 token"),
        RawClient.frame(CONNECTOK, b"hmap-reduce/13 bulk -9 token"),
        RawClient.frame(CONNECTOK, b"hmap-reduce/13"),
        RawClient.frame(CONNECTOK, b"h" + b"x" * 1000),
        RawClient.frame(CONNECTOK, size=0x7FFFFFFF),
        RawClient.frame(CONNECTFAIL, b"hgo away"),
        RawClient.frame(CONNECTFAIL, PICKLED, serializer=4),
        RawClient.frame(RESULT, b"b"),
        b"",
    ],
)
@pytest.mark.parametrize("request_", [PING_REQUEST, PIECE_REQUEST], ids=["control", "bulk"])
@pytest.mark.parametrize("proves", [False, True], ids=["stranger", "with the token"])
@pytest.mark.sampled
def test_client_rejects_invalid_server_handshake(
    client: PyroTransport,
    impostor: Impostor,
    trap: list[str],
    answer: bytes,
    proves: bool,
    request_: Request,
) -> None:
    address = impostor(instead_of_a_greeting(answer, proves))
    with pytest.raises((ProtocolError, Unreachable), match=str(address)):
        client.call(address, request_, WAIT_S if answer else 0.1)


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        *(RawClient.frame(RESULT, PICKLED, serializer=number, sequence=1) for number in range(9)),
        RawClient.frame(RESULT, PICKLED, flags=EXCEPTION, sequence=1),
        RawClient.frame(RESULT, PICKLED, flags=EXCEPTION, sequence=1, serializer=4),
        RawClient.frame(RESULT, PICKLED, sequence=1),
        RawClient.frame(RESULT, b"b" + PICKLED, sequence=1),
        RawClient.frame(RESULT, b"b" + b"\x91" * 100_000, sequence=1),
        RawClient.frame(RESULT, b"hmap-reduce/13", sequence=1),
        RawClient.frame(RESULT, b"b" + wire.encode_reply(Done()), sequence=2),
        RawClient.frame(RESULT, b"b", flags=ITEMSTREAM, sequence=1),
        RawClient.frame(RESULT, zlib.compress(bytes(1 << 26)), flags=COMPRESSED, sequence=1),
        RawClient.frame(RESULT, b"", size=BODY_BYTES_MAX + 1, sequence=1),
        RawClient.frame(CONNECTOK, b"hmap-reduce/13 bulk 9 token"),
    ],
)
def test_client_rejects_invalid_reply_frames(
    client: PyroTransport, impostor: Impostor, trap: list[str], answer: bytes
) -> None:
    address = impostor(instead_of_a_reply(answer))
    with pytest.raises(ProtocolError, match=str(address)):
        client.call(address, PING_REQUEST, WAIT_S)


def test_client_accepts_valid_handcrafted_reply(client: PyroTransport, impostor: Impostor) -> None:
    """This control case shows that the tests above do not pass because of a broken fake server."""
    answer = RawClient.frame(RESULT, b"b" + wire.encode_reply(Done()), sequence=1)
    address = impostor(instead_of_a_reply(answer))
    assert client.call(address, PING_REQUEST, WAIT_S) == Done()


def trickle(data: bytes) -> Callable[[socket.socket], None]:
    def behave(sock: socket.socket) -> None:
        for place in range(len(data)):
            sock.sendall(data[place : place + 1])
            take_time(0.01)

    return behave


def greet_and_trickle(sock: socket.socket) -> None:
    accept_handshake_and_request(sock)
    trickle(RawClient.frame(RESULT, b"b" + bytes(100_000), sequence=1))(sock)


@pytest.mark.parametrize(
    "behave", [trickle(HELLO_FRAME * 1000), greet_and_trickle], ids=["greeting", "reply"]
)
def test_call_times_out_if_server_trickles_bytes(
    client: PyroTransport, impostor: Impostor, behave: Callable[[socket.socket], None]
) -> None:
    address = impostor(behave)
    with pytest.raises((Unreachable, ProtocolError)):
        client.call(address, PING_REQUEST, 0.3)


def test_call_times_out_if_server_does_not_read(client: PyroTransport, impostor: Impostor) -> None:
    release = threading.Event()

    def behave(sock: socket.socket) -> None:
        accept_handshake_and_request(sock)
        release.wait(WAIT_S)

    address = impostor(behave)
    body = Request("", None, BlockChunk(bytes(4_000_000), 1))
    with pytest.raises(Unreachable, match=r"within 0\.3 s"):
        client.call(address, body, 0.3)
    release.set()


def test_request_is_not_retried_after_truncated_reply(
    client: PyroTransport, impostor: Impostor
) -> None:
    asked: list[int] = []

    def behave(sock: socket.socket) -> None:
        accept_handshake_and_request(sock)
        sock.sendall(RawClient.frame(RESULT, b"b" + wire.encode_reply(Done()), sequence=1))
        sock.recv(65536)
        asked.append(1)
        sock.sendall(RawClient.frame(RESULT, b"b" + wire.encode_reply(Done()), sequence=2)[:20])

    address = impostor(behave)
    assert client.call(address, PING_REQUEST, WAIT_S) == Done()
    with pytest.raises(Unreachable, match="closed the connection"):
        client.call(address, PING_REQUEST, WAIT_S)
    assert asked == [1]
