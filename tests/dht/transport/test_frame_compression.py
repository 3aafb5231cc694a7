"""Frame compression: which connections use it, and the rejection of invalid frames."""

from __future__ import annotations

import os
import socket
import time
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from raw_pyro import INVOKE, RESULT, RawClient

from map_reduce.dht.transport import channel, pyro_server
from map_reduce.dht.transport.channel import BODY_BYTES_MAX, Channel
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import ProtocolError
from map_reduce.messages import (
    BlockChunk,
    BlockRef,
    ChunkStored,
    GetChunk,
    Message,
    PutChunk,
    Request,
    names,
)
from map_reduce.messages.identifiers import Address, digest_of

COMPRESSED = 2
WAIT_S = 60.0
MIB = 1 << 20


def soon() -> float:
    return time.monotonic() + WAIT_S


@pytest.fixture
def sockets() -> Iterator[tuple[socket.socket, socket.socket]]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        one = socket.create_connection(listener.getsockname(), WAIT_S)
        other, _ = listener.accept()
    other.settimeout(WAIT_S)
    with one, other:
        yield one, other


@pytest.fixture
def ends(sockets: tuple[socket.socket, socket.socket]) -> tuple[Channel, Channel]:
    """A connected sender and receiver. Only the sender compresses its frames."""
    sender, receiver = map(Channel, sockets)
    sender.enable_compression(sends=True)
    receiver.enable_compression(sends=False)
    return sender, receiver


@pytest.mark.parametrize(
    "body",
    [b"", b"x", bytes(BODY_BYTES_MAX), os.urandom(MIB)],
    ids=["empty", "short", "longest", "random"],
)
def test_compressed_frame_round_trips(ends: tuple[Channel, Channel], body: bytes) -> None:
    with ThreadPoolExecutor(1) as threads:
        sending = threads.submit(ends[0].send, INVOKE, 7, body[:3], body[3:], soon())
        frame = ends[1].receive((INVOKE,), soon())
        sending.result(WAIT_S)
    assert tuple(frame) == (INVOKE, 7, body)


@pytest.mark.parametrize(
    ("stated_bytes", "real_bytes", "why"),
    [(BODY_BYTES_MAX + 1, BODY_BYTES_MAX + 1, "a frame of more than"), (9, MIB, "stated 9 bytes")],
)
def test_invalid_compressed_frames_are_rejected(
    ends: tuple[Channel, Channel], stated_bytes: int, real_bytes: int, why: str
) -> None:
    body = stated_bytes.to_bytes(4, "little") + zlib.compress(bytes(real_bytes))
    ends[0].sock.sendall(RawClient.frame(INVOKE, body, flags=COMPRESSED))
    with pytest.raises(ProtocolError, match=why):
        ends[1].receive((INVOKE,), soon())


def test_compressed_frame_is_rejected_unless_negotiated(
    ends: tuple[Channel, Channel],
) -> None:
    bare = Channel(ends[1].sock)
    ends[0].send(RESULT, 1, b"", bytes(1000), soon())
    with pytest.raises(ProtocolError, match="flags 0x2"):
        bare.receive((RESULT,), soon())


@pytest.fixture
def inflated(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Collect the compressed size of each frame that this process decompresses."""
    lengths: list[int] = []
    decompress_frame = channel._decompress_frame

    def counting(packed: bytearray, size_bytes_max: int) -> bytearray:
        lengths.append(len(packed))
        return decompress_frame(packed, size_bytes_max)

    monkeypatch.setattr(channel, "_decompress_frame", counting)
    return lengths


def serve(transport: PyroTransport) -> Address:
    """Start a server that handles puts and gets of one fixed block, and return its address."""
    address = transport.listen(Address("127.0.0.1", 0))
    transport.serve(put_or_get)
    return address


TEXT = b"what goes over a slow network, and deflates well; " * 5243  # 256 KiB


def put_or_get(request: Request) -> Message:
    if isinstance(request.body, PutChunk):
        assert request.body.data == TEXT
        return ChunkStored(True)
    return BlockChunk(TEXT, len(TEXT))


MESSAGES: dict[str, Message] = {
    "put": PutChunk(BlockRef(names.input_block(64 * "a", 0), len(TEXT), digest_of(TEXT)), 0, TEXT),
    "get": GetChunk("block", 0, len(TEXT)),
}


@pytest.mark.parametrize("way", MESSAGES)
@pytest.mark.parametrize(
    ("role", "is_loopback", "packing", "frames"),
    [
        (Role.CLIENT, False, True, 1),
        (Role.CLIENT, False, False, 0),
        (Role.CLIENT, True, True, 0),
        (Role.NODE, False, True, 0),
    ],
    ids=["far client", "switched off", "one machine", "between nodes"],
)
def test_only_remote_client_connections_use_compression(
    way, role, is_loopback, packing, frames, transport, inflated, monkeypatch
) -> None:
    node = serve(transport(packing=packing))
    caller = transport(packing=packing)
    if role is Role.NODE:
        serve(caller)
    authenticate = pyro_server.authenticate_caller
    monkeypatch.setattr(
        pyro_server, "authenticate_caller", lambda *given: authenticate(*given)._replace(role=role)
    )
    # Token authentication requires loopback, so the node's address must still count as loopback.
    monkeypatch.setattr(Address, "is_loopback", property(lambda one: is_loopback or one is node))
    request = Request("c", None, MESSAGES[way])
    assert caller.call(node, request, WAIT_S) == put_or_get(request)
    assert len(inflated) == frames
