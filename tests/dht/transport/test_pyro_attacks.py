"""A node rejects malformed and malicious frames.

After each handcrafted frame, the node must still serve other callers, and must not have passed the
payload to any of Pyro4's deserializers.
"""

from __future__ import annotations

import json
import marshal
import pickle
import random
import struct
import zlib
from itertools import product

import cloudpickle
import msgspec
import pytest
import serpent
from raw_pyro import (
    BATCH,
    CALL,
    COMPRESSED,
    CONNECT,
    CONNECTFAIL,
    CONNECTOK,
    EXCEPTION,
    INVOKE,
    ITEMSTREAM,
    KEEPSERIALIZED,
    META_ON_CONNECT,
    ONEWAY,
    PING,
    PING_REQUEST,
    RESULT,
    SERIALIZER_ID,
    Node,
    RawClient,
    RawClients,
)

from map_reduce.dht.transport import wire
from map_reduce.dht.transport.channel import BODY_BYTES_MAX
from map_reduce.messages.identifiers import Address


def encoded(value: dict[str, str] | list[object]) -> dict[int, bytes]:
    """Return a value as encoded by each Pyro4 serializer, keyed by serializer id."""
    by_pickle = pickle.dumps(value)
    return {
        1: serpent.dumps(value),
        2: json.dumps(value).encode(),
        3: marshal.dumps(value),
        4: by_pickle,
        5: by_pickle,
        6: msgspec.msgpack.encode(value),
        7: cloudpickle.dumps(value),
        8: by_pickle,
    }


GREETINGS = encoded({"handshake": "map-reduce/13", "object": "Pyro.Daemon"})
HELLO = b"hmap-reduce/13 control " + b"1" * 32
CALLS = {
    **encoded(["map_reduce", "rpc", ["data"], {}]),
    2: json.dumps({"object": "x", "method": "rpc", "params": ["data"], "kwargs": {}}).encode(),
}


@pytest.mark.parametrize("serializer", [*range(1, 9), 0, 42, 65535])
def test_frame_with_foreign_serializer_closes_connection(
    node: Node, raw_clients: RawClients, trap: list[str], serializer: int
) -> None:
    newcomer = raw_clients(node.address)
    newcomer.send(RawClient.frame(CONNECT, GREETINGS.get(serializer, b""), serializer=serializer))
    assert newcomer.receive() == b""
    greeted = raw_clients(node.address)
    assert greeted.handshake()[24:].startswith(b"hmap-reduce/13 bulk")
    body = CALLS.get(serializer, b"")
    greeted.send(RawClient.frame(INVOKE, body, serializer=serializer))
    assert greeted.receive() == b""
    node.assert_unharmed()


@pytest.mark.parametrize("body", [*CALLS.values(), CALL, b"", b"c", b"h", b"b"])
def test_foreign_payload_with_our_serializer_id_is_not_deserialized(
    node: Node, raw_clients: RawClients, trap: list[str], body: bytes
) -> None:
    newcomer = raw_clients(node.address)
    newcomer.send(RawClient.frame(CONNECT, body))
    assert newcomer.receive()[6:8] in (b"", struct.pack("!H", CONNECTFAIL))
    greeted = raw_clients(node.address)
    greeted.handshake()
    greeted.send(RawClient.frame(INVOKE, CALL + body))
    reply = wire.decode_reply(greeted.receive()[25:])
    assert "the request is invalid" in str(reply)
    greeted.send(RawClient.frame(INVOKE, b"x" + body))
    assert greeted.receive() == b""
    assert node.handled == []
    node.assert_unharmed()


@pytest.mark.parametrize(
    "flag", [EXCEPTION, COMPRESSED, ONEWAY, BATCH, META_ON_CONNECT, ITEMSTREAM, KEEPSERIALIZED, 128]
)
def test_frame_with_any_flag_closes_connection(
    node: Node, raw_clients: RawClients, trap: list[str], flag: int
) -> None:
    request = CALL + wire.encode_request(PING_REQUEST)
    bodies = {COMPRESSED: zlib.compress(request)}
    newcomer = raw_clients(node.address)
    newcomer.send(RawClient.frame(CONNECT, HELLO, flags=flag))
    assert newcomer.receive() == b""
    greeted = raw_clients(node.address)
    greeted.handshake()
    greeted.send(RawClient.frame(INVOKE, bodies.get(flag, request), flags=flag))
    assert greeted.receive() == b""
    assert node.handled == []
    node.assert_unharmed()


@pytest.mark.long
def test_decompression_bomb_is_rejected(
    node: Node, raw_clients: RawClients, trap: list[str]
) -> None:
    bomb = zlib.compress(bytes(1 << 26), 9)
    for kind, flags in product((CONNECT, INVOKE), (0, COMPRESSED)):
        raw_client = raw_clients(node.address)
        if kind == INVOKE:
            raw_client.handshake()
        raw_client.send(RawClient.frame(kind, bomb, flags=flags))
        assert raw_client.receive() == b""
    node.assert_unharmed()


def test_frame_with_annotation_closes_connection(
    node: Node, raw_clients: RawClients, trap: list[str]
) -> None:
    blob = marshal.dumps(("info", "map_reduce", "rpc"))
    for name, value in ((b"BLBI", blob), (b"CORR", bytes(16)), (b"HMAC", bytes(20))):
        annotation = struct.pack("!4sH", name, len(value)) + value
        for flags in (0, KEEPSERIALIZED):
            raw_client = raw_clients(node.address)
            raw_client.handshake()
            raw_client.send(RawClient.frame(INVOKE, CALL, flags=flags, annotations=annotation))
            assert raw_client.receive() == b""
    node.assert_unharmed()


@pytest.mark.parametrize(
    ("target", "method"),
    [
        *product(["Pyro.Daemon"], ["registered", "info", "ping", "get_metadata", "close_stream"]),
        *product(["map_reduce"], ["__getattr__", "__init__", "_handler", "rpc.__func__", "", "x"]),
        ("", "rpc"),
        ("x" * 60, "rpc"),
        ("map_reduce", "rpc\r"),
        ("map_reduce", "\xe4"),
    ],
)
def test_call_to_other_object_or_method_is_rejected(
    node: Node, raw_clients: RawClients, caplog: pytest.LogCaptureFixture, target: str, method: str
) -> None:
    raw_client = raw_clients(node.address)
    raw_client.handshake()
    raw_client.send(RawClient.frame(INVOKE, f"c{target}\n{method}\nmap_reduce".encode()))
    assert raw_client.receive() == b""
    assert node.handled == []
    # A traceback would mean that the call was attempted instead of rejected.
    assert "Traceback" not in caplog.text
    node.assert_unharmed()


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"!" * 24,
        RawClient.frame(CONNECT, HELLO, tag=b"pyro"),
        RawClient.frame(CONNECT, HELLO, version=47),
        RawClient.frame(CONNECT, HELLO)[:-14] + b"\xff" * 14,
        # A call without a handshake.
        RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)),
        RawClient.frame(PING, b"ping"),
        RawClient.frame(RESULT, b"b"),
        RawClient.frame(CONNECT, size=513),
        RawClient.frame(CONNECT, size=-1),
        RawClient.frame(CONNECT, size=0x7FFFFFFF),
    ],
    ids=range(11),
)
def test_malformed_handshake_gets_no_response(
    node: Node, raw_clients: RawClients, data: bytes
) -> None:
    raw_client = raw_clients(node.address)
    raw_client.send(data)
    assert raw_client.receive() == b""
    assert node.handled == []
    node.assert_unharmed()


@pytest.mark.parametrize(
    "hello",
    [
        *(b"hhello", b"h", b"hmap-reduce/13", b"bmap-reduce/13"),
        *(b"hmap-reduce/1 control", b"hmap-reduce/13 control", b"hmap-reduce/13 control 1"),
        *(b"hmap-reduce/1" + HELLO[14:], HELLO + b"1", HELLO + b" 1", HELLO.replace(b"con", b"")),
    ],
)
def test_requests_after_rejected_handshake_are_not_handled(
    node: Node, raw_clients: RawClients, hello: bytes
) -> None:
    raw_client = raw_clients(node.address)
    raw_client.send(RawClient.frame(CONNECT, hello))
    reply = raw_client.receive()
    assert reply[6:8] in (b"", struct.pack("!H", CONNECTFAIL))
    assert b"bulk" not in reply
    raw_client.send(RawClient.frame(INVOKE, CALL + wire.encode_request(PING_REQUEST)))
    assert raw_client.receive() == b""
    assert node.handled == []
    node.assert_unharmed()


def test_bulk_daemon_requires_matching_instance_id(node: Node, raw_clients: RawClients) -> None:
    _, _, port, instance = raw_clients(node.address).handshake()[25:].decode().split()
    bulk = Address(node.address.host, int(port))
    for plane in ("control", "", instance[:-1]):
        raw_client = raw_clients(bulk)
        assert raw_client.handshake(plane)[6:8] == struct.pack("!H", CONNECTFAIL)
        assert raw_client.receive() == b""
    assert raw_clients(bulk).handshake(instance)[6:8] == struct.pack("!H", CONNECTOK)
    node.assert_unharmed()


@pytest.mark.parametrize("size", [BODY_BYTES_MAX + 1, 0x7FFFFFFF, -1])
def test_oversized_frame_closes_connection(node: Node, raw_clients: RawClients, size: int) -> None:
    raw_client = raw_clients(node.address)
    raw_client.handshake()
    raw_client.send(RawClient.frame(INVOKE, CALL, size=size))
    assert raw_client.receive() == b""
    node.assert_unharmed()


def test_node_survives_random_frames(node: Node, raw_clients: RawClients) -> None:
    """The frames have valid checksums but random fields. Half of them follow a handshake."""
    draw = random.Random(4)
    for number in range(200):
        raw_client = raw_clients(node.address)
        if number % 2:
            raw_client.handshake()
        frame = RawClient.frame(
            draw.choice([CONNECT, INVOKE, draw.randrange(1 << 16)]),
            draw.randbytes(draw.randrange(80)),
            flags=draw.choice([0, draw.randrange(1 << 16)]),
            serializer=draw.choice([SERIALIZER_ID, draw.randrange(1 << 16)]),
            annotations=draw.choice([b"", draw.randbytes(8)]),
        )
        raw_client.send(draw.choice([frame, draw.randbytes(len(frame))]))
        raw_client.close()
    assert node.handled == []
    node.assert_unharmed()
