"""Frames over a pair of sockets: lengths, memory, time, and the errors at each end."""

from __future__ import annotations

import socket
import time
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from Pyro4.message import Message as PyroMessage
from raw_pyro import INVOKE, RESULT, RawClient

from map_reduce.dht.transport.channel import (
    BODY_BYTES_MAX,
    INITIAL_BUFFER_BYTES,
    Channel,
    ConnectionLost,
)
from map_reduce.errors import ProtocolError

WAIT_S = 30.0


def soon() -> float:
    return time.monotonic() + WAIT_S


@pytest.fixture
def ends() -> Iterator[tuple[Channel, Channel]]:
    """Two channels that are connected to each other."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        one = socket.create_connection(listener.getsockname(), WAIT_S)
        other, _ = listener.accept()
    channels = Channel(one), Channel(other)
    yield channels
    for channel in channels:
        channel.close()


@pytest.mark.parametrize(
    "length",
    [
        *(0, 1, INITIAL_BUFFER_BYTES - 1, INITIAL_BUFFER_BYTES, INITIAL_BUFFER_BYTES + 1),
        *(2 * INITIAL_BUFFER_BYTES, 3 * INITIAL_BUFFER_BYTES + 7, BODY_BYTES_MAX),
    ],
)
def test_frame_body_of_any_length_round_trips(ends: tuple[Channel, Channel], length: int) -> None:
    body = (bytes(range(256)) * (length // 256 + 1))[:length]
    # A small send buffer forces partial writes.
    ends[0].sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
    with ThreadPoolExecutor(1) as threads:
        sending = threads.submit(ends[0].send, INVOKE, 65535, body[:10], body[10:], soon())
        frame = ends[1].receive((RESULT, INVOKE), soon())
        sending.result(WAIT_S)
    assert tuple(frame) == (INVOKE, 65535, body)


def test_frame_format_matches_pyro4(ends: tuple[Channel, Channel]) -> None:
    ends[0].send(INVOKE, 3, b"head ", b"body", soon())
    by_pyro4 = PyroMessage(INVOKE, b"head body", 77, 0, 3).to_bytes()
    assert ends[1].sock.recv(100) == by_pyro4
    assert by_pyro4 == RawClient.frame(INVOKE, b"head body", sequence=3)


def test_consecutive_frames_are_separated(ends: tuple[Channel, Channel]) -> None:
    for number in range(5):
        ends[0].send(INVOKE, number, b"", b"x" * number, soon())
    for number in range(5):
        assert tuple(ends[1].receive((INVOKE,), soon())) == (INVOKE, number, b"x" * number)


def test_memory_grows_with_received_bytes_not_declared_size(ends: tuple[Channel, Channel]) -> None:
    ends[0].sock.sendall(RawClient.frame(INVOKE, bytes(INITIAL_BUFFER_BYTES), size=BODY_BYTES_MAX))
    ends[0].sock.shutdown(socket.SHUT_WR)
    tracemalloc.start()
    try:
        with pytest.raises(ConnectionLost):
            ends[1].receive((INVOKE,), soon())
        assert tracemalloc.get_traced_memory()[1] < 4 * INITIAL_BUFFER_BYTES
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("sent", [0, 1, 23, 24, 30])
def test_connection_lost_error_reports_whether_frame_was_partly_received(
    ends: tuple[Channel, Channel], sent: int
) -> None:
    ends[0].sock.sendall(RawClient.frame(INVOKE, b"0123456789")[:sent])
    ends[0].close()
    with pytest.raises(ConnectionLost) as caught:
        ends[1].receive((INVOKE,), soon())
    assert caught.value.midway is (sent > 0)


def test_aborting_channel_wakes_blocked_reader(ends: tuple[Channel, Channel]) -> None:
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(ends[1].receive, (INVOKE,), soon())
        ends[1].abort()
        with pytest.raises(ConnectionLost):
            waiting.result(WAIT_S)


def test_incomplete_frame_times_out(ends: tuple[Channel, Channel]) -> None:
    ends[0].sock.sendall(RawClient.frame(INVOKE, b"0123456789")[:-1])
    with pytest.raises(TimeoutError):
        ends[1].receive((INVOKE,), soon(), frame_s_max=0.05)


@pytest.mark.parametrize(
    ("frame", "why"),
    [
        (RawClient.frame(INVOKE, b"rest", serializer=4), "serializer 4"),
        (RawClient.frame(INVOKE, b"rest", flags=2), "flags 0x2"),
        (RawClient.frame(INVOKE, annotations=b"rest"), "4 bytes of annotations"),
        (RawClient.frame(INVOKE, b"rest", size=11), "11 of body"),
        (RawClient.frame(INVOKE, b"rest", size=-1), "-1 of body"),
        (RawClient.frame(RESULT, b"rest"), "type 5"),
        (RawClient.frame(INVOKE, b"rest", tag=b"JRMI"), "invalid data"),
        (RawClient.frame(INVOKE, b"rest", version=47), "protocol version"),
        (RawClient.frame(INVOKE)[:-1] + b"!rest", "checksum"),
    ],
)
def test_body_is_not_read_after_rejected_header(
    ends: tuple[Channel, Channel], frame: bytes, why: str
) -> None:
    ends[0].sock.sendall(frame)
    with pytest.raises(ProtocolError, match=why):
        ends[1].receive((INVOKE,), soon(), body_bytes_max=10)
    assert ends[1].sock.recv(100) == b"rest"
