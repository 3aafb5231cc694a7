"""Deflated frames: when they are sent, the measurements behind that, and invalid ones."""

from __future__ import annotations

import contextlib
import os
import socket
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pyro_by_hand import INVOKE, RESULT, Hand

from map_reduce.errors import ProtocolError
from map_reduce.messages import BlockRef, GetPiece, Message, Piece, PieceStored, PutPiece, Request
from map_reduce.messages.identifiers import Address
from map_reduce.transport import compression
from map_reduce.transport.channel import BODY_BYTES_MAX, Channel
from map_reduce.transport.compression import (
    MEASURED_BYTES_MIN,
    UNMEASURED_BYTES_MAX,
    FrameCompressor,
    LinkSpeed,
    LinkSpeeds,
    decompress_frame,
    read_tcp_counters,
)
from map_reduce.transport.pyro import PyroTransport

COMPRESSED = 2
PATIENCE_S = 60.0
MIB = 1 << 20
SLOW_S_PER_BYTE = 1 / 1e6
SO_MAX_PACING_RATE = 47  # of asm-generic/socket.h; the kernel then sends no faster, on loopback too
SLOW_BYTES_PER_S = 2_000_000

on_linux = pytest.mark.skipif(
    not hasattr(socket, "TCP_INFO"), reason="nothing tells how slow the network is"
)


def soon() -> float:
    return time.monotonic() + PATIENCE_S


def slow_link() -> LinkSpeed:
    speed = LinkSpeed("somewhere")
    speed.record_transfer(MIB, MIB * SLOW_S_PER_BYTE)
    return speed


@pytest.mark.parametrize(
    ("transfers", "is_slow"),
    [
        ([], False),
        ([(MIB, 0.1)], True),
        ([(MIB, 0.04)], False),
        ([(MIB // 4, 1.0)], False),
        ([(MIB, 1.0), *[(MIB, 0.0)] * 20], False),
    ],
    ids=["unknown", "10 MB/s", "26 MB/s", "too few bytes", "recovered"],
)
def test_a_network_is_slow_below_a_rate(transfers: list[tuple[int, float]], is_slow: bool) -> None:
    speed = LinkSpeed("somewhere")
    for size_bytes, network_s in transfers:
        speed.record_transfer(size_bytes, network_s)
    assert speed.is_slow() is is_slow


@pytest.mark.parametrize(
    ("body", "is_deflated"),
    [
        (bytes(MIB), True),
        (bytes(500), False),
        (os.urandom(compression.PROBE_BYTES) + bytes(MIB), False),
    ],
    ids=["long", "short", "random at first"],
)
def test_only_long_frames_that_shrink_are_deflated(
    sockets: tuple[socket.socket, socket.socket], body: bytes, is_deflated: bool
) -> None:
    packed = FrameCompressor(slow_link()).pack(sockets[0], b"head", memoryview(body))
    assert (packed and zlib.decompress(packed)) == (b"head" + body if is_deflated else None)


@pytest.mark.long
@pytest.mark.parametrize("size_bytes", [MIB // 4, MIB])
def test_tiny_deflated_frames_do_not_hide_that_the_network_recovers(
    monkeypatch: pytest.MonkeyPatch, size_bytes: int
) -> None:
    """Such frames are too short to tell anything of the network."""
    s_per_byte, counters = SLOW_S_PER_BYTE, compression.TcpCounters(0, 0.0)
    monkeypatch.setattr(compression, "read_tcp_counters", lambda sock: counters)
    compressor = FrameCompressor(LinkSpeed("somewhere"))

    def deflated() -> bool:
        nonlocal counters
        packed = compressor.pack(cast(socket.socket, None), b"", bytes(size_bytes))
        length = size_bytes if packed is None else len(packed)
        assert packed is None or length < MEASURED_BYTES_MIN
        counters = compression.TcpCounters(
            counters.acked_bytes + length, counters.network_s + length * s_per_byte
        )
        return packed is not None

    while not deflated():
        pass
    per_round = UNMEASURED_BYTES_MAX // size_bytes
    many = [deflated() for _ in range(3 * per_round)]
    assert 3 * per_round * 0.9 < sum(many) < 3 * per_round  # looked at again now and then
    s_per_byte = SLOW_S_PER_BYTE / 500
    assert sum(deflated() for _ in range(3 * per_round)) <= per_round


def test_a_host_is_one_whatever_its_connections() -> None:
    link_speeds = LinkSpeeds()
    for host in [*map(str, range(5000)), "here"]:
        assert link_speeds.compressor(host)._speed is link_speeds.compressor(host)._speed
    assert len(link_speeds._link_speeds) <= 1024


@pytest.mark.parametrize(
    ("packing", "round_trip_s", "is_packed"),
    [(True, 0.15, True), (True, 0.05, False), (False, 0.15, False)],
)
def test_a_long_round_trip_makes_ssh_slow(packing, round_trip_s, is_packed) -> None:
    compressor = LinkSpeeds(packing=packing).compressor("far", round_trip_s)
    with socket.socket() as sock:
        assert (compressor.pack(sock, b"", bytes(100_000)) is not None) == is_packed


@pytest.fixture
def sockets() -> Iterator[tuple[socket.socket, socket.socket]]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        one = socket.create_connection(listener.getsockname(), PATIENCE_S)
        other, _ = listener.accept()
    other.settimeout(PATIENCE_S)
    with one, other:
        yield one, other


def read_all(sock: socket.socket, size: int) -> None:
    while size:
        size -= len(sock.recv(size))


@on_linux
def test_a_slow_network_is_logged(sockets: tuple[socket.socket, socket.socket]) -> None:
    sender, receiver = sockets
    sender.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, SLOW_BYTES_PER_S)
    with ThreadPoolExecutor(1) as threads:
        reading = threads.submit(read_all, receiver, MIB)
        sender.sendall(bytes(MIB))
        reading.result(PATIENCE_S)
    counters = read_tcp_counters(sender)
    assert counters is not None
    assert counters.acked_bytes >= MIB - 65536  # of the last the acknowledgement may be on its way
    assert counters.network_s > 0.5 * MIB / SLOW_BYTES_PER_S


@on_linux
def test_a_receiver_that_does_not_read_is_no_slow_network(
    sockets: tuple[socket.socket, socket.socket],
) -> None:
    sender, receiver = sockets
    size = 32 * MIB  # more than both ends keep
    with ThreadPoolExecutor(1) as threads:
        sending = threads.submit(sender.sendall, bytes(size))
        until_s, waited_s = soon(), 0.0
        while waited_s < 0.5 and time.monotonic() < until_s:
            counters = sender.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 192)
            waited_s = int.from_bytes(counters[176:184], "little") / 1e6  # for the receiver
        read_all(receiver, size)
        sending.result(PATIENCE_S)
    told_at_end = read_tcp_counters(sender)
    assert told_at_end is not None
    assert told_at_end.network_s < waited_s


def test_a_closed_socket_has_no_counters(
    sockets: tuple[socket.socket, socket.socket],
) -> None:
    sockets[0].close()
    assert read_tcp_counters(sockets[0]) is None


@pytest.fixture
def ends(sockets: tuple[socket.socket, socket.socket]) -> tuple[Channel, Channel]:
    """The first deflates all that it sends."""
    sender, receiver = map(Channel, sockets)
    sender.enable_compression(_Always())
    receiver.enable_compression(FrameCompressor(None))
    return sender, receiver


class _Always(FrameCompressor):
    def __init__(self) -> None:
        super().__init__(None)

    def pack(self, sock: socket.socket, head: bytes, body: bytes | memoryview) -> bytes | None:
        return zlib.compress(head + bytes(body), 1)


@pytest.mark.parametrize(
    "body",
    [b"", b"x", bytes(BODY_BYTES_MAX), os.urandom(MIB)],
    ids=["empty", "short", "longest", "random"],
)
def test_a_deflated_frame_arrives_unchanged(ends: tuple[Channel, Channel], body: bytes) -> None:
    with ThreadPoolExecutor(1) as threads:
        sending = threads.submit(ends[0].send, INVOKE, 7, body[:3], body[3:], soon())
        frame = ends[1].receive((INVOKE,), soon())
        sending.result(PATIENCE_S)
    assert tuple(frame) == (INVOKE, 7, body)


@pytest.mark.parametrize(
    ("body", "why"),
    [
        (zlib.compress(bytes(BODY_BYTES_MAX + 1)), "a frame of more than"),
        (zlib.compress(bytes(1 << 26)), "a frame of more than"),
        (zlib.compress(b"x" * 1000)[:-1], "ends too early"),
        (zlib.compress(bytes(BODY_BYTES_MAX))[:-1], "ends too early"),
        (zlib.compress(b"x" * 1000) + b"!", "extra data at its end"),
        (b"not deflated", "cannot be decompressed"),
        (b"", "ends too early"),
    ],
    ids=["one too long", "bomb", "cut", "longest, cut", "more", "plain", "nothing"],
)
def test_invalid_deflated_frames_are_refused(
    ends: tuple[Channel, Channel], body: bytes, why: str
) -> None:
    ends[0].sock.sendall(Hand.frame(INVOKE, body, flags=COMPRESSED))
    with pytest.raises(ProtocolError, match=why):
        ends[1].receive((INVOKE,), soon())


def test_a_channel_that_has_not_agreed_to_deflated_frames_refuses_them(
    ends: tuple[Channel, Channel],
) -> None:
    bare = Channel(ends[1].sock)
    ends[0].send(RESULT, 1, b"", b"body", soon())
    with pytest.raises(ProtocolError, match="flags 0x2"):
        bare.receive((RESULT,), soon())


@given(st.binary(max_size=2000), st.integers(0, 2000))
def test_a_body_up_to_its_bound_is_inflated(body: bytes, bound: int) -> None:
    packed = bytearray(zlib.compress(body))
    if len(body) > bound:
        with pytest.raises(ProtocolError):
            decompress_frame(packed, bound)
    else:
        assert decompress_frame(packed, bound) == body


@given(st.binary(max_size=200) | st.binary(max_size=200).map(zlib.compress), st.integers(0, 300))
def test_any_bytes_inflate_or_are_refused(packed: bytes, cut: int) -> None:
    with contextlib.suppress(ProtocolError):
        assert len(decompress_frame(bytearray(packed[:cut]), 100)) <= 100


@pytest.fixture
def inflated(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The length of each deflated frame that arrives in this process, as it came."""
    lengths: list[int] = []

    def counting(packed: bytearray, size_bytes_max: int) -> bytearray:
        lengths.append(len(packed))
        return decompress_frame(packed, size_bytes_max)

    monkeypatch.setattr(compression, "decompress_frame", counting)
    return lengths


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sockets that the kernel sends no faster from than from a slow network's."""
    before = Channel._set_options

    def paced(channel: Channel) -> None:
        before(channel)
        channel.sock.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, SLOW_BYTES_PER_S)

    monkeypatch.setattr(Channel, "_set_options", paced)


@pytest.fixture
def far_away(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is on loopback counts as another machine."""
    monkeypatch.setattr(compression, "Address", _Elsewhere)


class _Elsewhere(NamedTuple):
    host: str
    port: int
    is_loopback: bool = False


def serving(transport: Callable[..., PyroTransport], **settings: Any) -> Address:
    """The address of a node that takes and gives the same block."""
    made = transport(**settings)
    address = made.listen(Address("127.0.0.1", 0))
    made.serve(put_or_get)
    return address


TEXT = b"what goes over a slow network, and deflates well; " * 5243  # 256 KiB


def put_or_get(request: Request) -> Message:
    if isinstance(request.body, PutPiece):
        assert request.body.data == TEXT
        return PieceStored(True)
    return Piece(TEXT, len(TEXT))


MESSAGES: dict[str, Message] = {
    "put": PutPiece(BlockRef("block", len(TEXT), b""), 0, TEXT),
    "get": GetPiece("block", 0, len(TEXT)),
}


@pytest.fixture
def client(transport: Callable[..., PyroTransport]) -> PyroTransport:
    return transport()


@on_linux
@pytest.mark.usefixtures("slow", "far_away")
@pytest.mark.parametrize("way", ["put", "get"])
def test_frames_are_deflated_if_the_network_is_slow(
    way: str, client: PyroTransport, transport: Callable[..., PyroTransport], inflated: list[int]
) -> None:
    node = serving(transport)
    until_s = soon()
    while not inflated and time.monotonic() < until_s:
        reply = client.call(node, Request("c", None, MESSAGES[way]), PATIENCE_S)
        assert reply == put_or_get(Request("c", None, MESSAGES[way]))
    assert inflated
    assert inflated[0] < len(TEXT) / 10


@on_linux
@pytest.mark.usefixtures("slow", "far_away")
def test_nothing_is_deflated_where_that_is_not_wanted(
    transport: Callable[..., PyroTransport], inflated: list[int]
) -> None:
    node = serving(transport, packing=False)
    client = transport(packing=False)
    for way in ["put", "get", "put", "get", "put", "get", "put", "get", "put", "get"]:
        client.call(node, Request("c", None, MESSAGES[way]), PATIENCE_S)
    assert not inflated


@on_linux
@pytest.mark.usefixtures("slow")
def test_nothing_is_deflated_on_one_machine(
    client: PyroTransport, transport: Callable[..., PyroTransport], inflated: list[int]
) -> None:
    node = serving(transport)
    for _ in range(5):
        client.call(node, Request("c", None, MESSAGES["get"]), PATIENCE_S)
    assert not inflated
