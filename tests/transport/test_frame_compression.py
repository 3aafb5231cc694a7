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
    FASTEST_S_PER_BYTE,
    MEASURED_BYTES_MIN,
    SKIPPED_MAX,
    UNMEASURED_BYTES_MAX,
    FrameCompressor,
    LinkSpeed,
    LinkSpeeds,
    SenderConcurrency,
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


def slow_pace() -> LinkSpeed:
    speed = LinkSpeed("somewhere", SenderConcurrency())
    speed.record_transfer(MIB, MIB * SLOW_S_PER_BYTE, 0.0)
    return speed


def test_nothing_is_tried_where_nothing_is_known() -> None:
    assert not LinkSpeed("somewhere", SenderConcurrency()).should_try_compressing(4 * MIB)


@given(st.integers(1, 4 * MIB), st.floats(0, FASTEST_S_PER_BYTE * 0.99))
def test_nothing_is_tried_in_a_fast_network(size_bytes: int, s_per_byte: float) -> None:
    speed = LinkSpeed("somewhere", SenderConcurrency())
    speed.record_transfer(MIB, MIB * s_per_byte, 0.0)
    assert not speed.should_try_compressing(size_bytes)


def test_a_step_of_the_kernels_clock_is_not_a_slow_network() -> None:
    speed = LinkSpeed("somewhere", SenderConcurrency())
    for network_s in [0.01, 0.0, 0.01, 0.01, 0.0]:
        speed.record_transfer(MIB, network_s, 0.0)
        assert not speed.should_try_compressing(4 * MIB)
    speed = LinkSpeed("somewhere", SenderConcurrency())
    speed.record_transfer(MIB // 4, 0.01, 0.0)
    assert not speed.should_try_compressing(4 * MIB)


def test_frames_that_are_sent_in_a_moment_are_not_deflated() -> None:
    assert slow_pace().should_try_compressing(2000)
    assert not slow_pace().should_try_compressing(500)


@given(st.floats(0.01, 0.9), st.floats(0.0, 0.5))
def test_it_goes_on_while_it_pays(ratio: float, cost_share: float) -> None:
    speed = slow_pace()
    saved_s = MIB * (1 - ratio) * SLOW_S_PER_BYTE
    for _ in range(UNMEASURED_BYTES_MAX // MIB):
        assert speed.should_try_compressing(MIB)
        assert speed.packed(MIB, int(MIB * ratio), saved_s * cost_share)


@pytest.mark.parametrize("size_bytes", [MIB // 4, MIB])
def test_tiny_deflated_frames_do_not_hide_that_the_network_recovers(
    monkeypatch: pytest.MonkeyPatch, size_bytes: int
) -> None:
    """Such frames are too short to tell anything of the network."""
    s_per_byte, counters = SLOW_S_PER_BYTE, compression.TcpCounters(0, 0.0)
    monkeypatch.setattr(compression, "read_tcp_counters", lambda sock: counters)
    compressor = FrameCompressor(LinkSpeed("somewhere", SenderConcurrency()))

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
    s_per_byte = FASTEST_S_PER_BYTE / 10
    assert sum(deflated() for _ in range(3 * per_round)) <= per_round


def skipped(speed: LinkSpeed) -> int:
    count = 0
    while not speed.should_try_compressing(MIB):
        count += 1
    return count


@pytest.mark.parametrize(
    ("packed_bytes", "cost_s"),
    [(MIB + 100, 0.02), (MIB - 100, 0.02), (MIB // 2, 100.0)],
    ids=["longer", "hardly shorter", "processors are busy"],
)
def test_deflating_that_does_not_pay_is_tried_ever_more_rarely(
    packed_bytes: int, cost_s: float
) -> None:
    speed = slow_pace()
    pauses = []
    for _ in range(8):
        pauses.append(skipped(speed))
        assert not speed.packed(MIB, packed_bytes, cost_s)
    assert pauses == [0, 2, 4, 8, 16, 32, 64, SKIPPED_MAX]
    skipped(speed)
    assert speed.packed(MIB, 1000, 0.001)  # the data changes, or the load
    assert skipped(speed) == 0


def test_a_frame_already_deflated_is_sent_if_sending_it_saves_time() -> None:
    assert slow_pace().packed(MIB, MIB // 2, cost_s=0.5)  # saves 0.52 s, cost 0.5 + 0.17
    assert not slow_pace().packed(MIB, MIB // 2, cost_s=1.7)


@given(st.lists(st.tuples(st.integers(1, 4 * MIB), st.floats(0, 10)), min_size=1))
def test_the_link_speed_lies_between_the_measurements(measured: list[tuple[int, float]]) -> None:
    speed = LinkSpeed("somewhere", SenderConcurrency())
    for number, (size_bytes, network_s) in enumerate(measured):
        speed.record_transfer(size_bytes, network_s, number * 100.0)
    speed.record_transfer(MIB, 1.0, 1e6)
    measured.append((MIB, 1.0))
    each = [network_s / size_bytes for size_bytes, network_s in measured]
    assert min(each) * 0.999 <= speed.network_s(1) <= max(each) * 1.001


def test_a_network_that_recovers_is_noticed() -> None:
    speed = slow_pace()
    for _ in range(20):
        speed.record_transfer(MIB, 0.0, 0.0)
    assert not speed.should_try_compressing(MIB)


@pytest.mark.parametrize("connections", [1, 2, 7])
def test_those_that_send_at_the_same_time_are_counted(connections: int) -> None:
    sharing = SenderConcurrency()
    assert sharing.count() == 1
    for turn in range(100):
        for number in range(connections):
            sharing.record_transfer(turn + number * 1e-6, 0.9)
    assert sharing.count() == pytest.approx(connections, rel=0.01)
    for turn in range(200, 400):  # from now on one
        sharing.record_transfer(float(turn), 0.9)
    assert sharing.count() == pytest.approx(1, rel=0.05)


@given(st.lists(st.tuples(st.floats(0, 100), st.floats(0, 100)), max_size=50))
def test_never_less_than_one_is_counted(frames: list[tuple[float, float]]) -> None:
    sharing = SenderConcurrency()
    for began_s, network_s in frames:
        sharing.record_transfer(began_s, network_s)
    assert sharing.count() >= 1


def test_the_speed_of_a_shared_link_is_that_of_all_its_connections() -> None:
    """A connection of four that share 20 MB/s has 5: what it saves is not the time it waits."""
    sharing = SenderConcurrency()
    speed = LinkSpeed("somewhere", sharing)
    for turn in range(100):
        for _ in range(4):
            speed.record_transfer(MIB, MIB / 5e6, turn * MIB / 5e6)
    assert speed.network_s(20_000_000) == pytest.approx(1, rel=0.01)


def test_a_host_is_one_whatever_its_connections() -> None:
    link_speeds = LinkSpeeds()
    for host in [*map(str, range(5000)), "here"]:
        assert link_speeds.compressor(host)._speed is link_speeds.compressor(host)._speed
    assert len(link_speeds._link_speeds) <= 1024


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
