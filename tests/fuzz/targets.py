"""Fuzz targets: one function for each decoder of untrusted bytes.

A target accepts arbitrary bytes. An unexpected exception or an incorrect result is a bug.
``run.py`` runs the targets with coverage guidance. ``test_fuzz_slice.py`` runs them on the corpus
and a fixed number of mutations.
"""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
from transport_in_memory import THIS_PROCESS

from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.records.journal_format import DamagedJournal, decode
from map_reduce.dht.records.paxos import Acceptor, Reply
from map_reduce.dht.transport import wire
from map_reduce.dht.transport.channel import Channel, ConnectionLost
from map_reduce.dht.transport.credentials import identify_caller
from map_reduce.dht.transport.frame_body import read_call, read_handshake, read_result
from map_reduce.dht.transport.handshake import BulkPlane, CallerRejected, _check_hello
from map_reduce.dht.transport.roles import Caller, Role, explain_denial
from map_reduce.dht.transport.wire import answer
from map_reduce.errors import BlockCorruptError, BlockMissingError, ConfigError, ProtocolError
from map_reduce.messages import BlockRef, Message, Rejected, Replica
from map_reduce.messages.identifiers import Address, digest_of
from map_reduce.messages.records import AcceptRecord, GetRecord, PrepareRecord
from map_reduce.scheduling.master.specification import decode_specification
from map_reduce.server.discovery import decode_cluster_file
from map_reduce.workers.frames import node_frame_reader

CLIENT = Caller(Role.CLIENT, "bob", frozenset())
NODE = Caller(Role.NODE, "n1", frozenset({"127.0.0.1"}))
KINDS = range(7)


def request(data: bytes) -> None:
    """Fuzz request decoding, role authorization and the record replica's handler."""
    try:
        decoded = wire.decode_request(data)
    except ProtocolError:
        return
    again = wire.encode_request(decoded)  # Compare the bytes, because NaN is not equal to itself.
    assert wire.encode_request(wire.decode_request(again)) == again
    body = decoded.body
    for caller in (CLIENT, NODE, THIS_PROCESS):
        reason = explain_denial(caller, decoded)
        assert reason is None or isinstance(reason, str)
    if isinstance(body, GetRecord | PrepareRecord | AcceptRecord):
        acceptor = Acceptor(Replica(Address("127.0.0.1", 1), body.identity))
        effects = acceptor.handle(body)
        assert effects
        assert isinstance(effects[-1], Reply)
        wire.encode_reply(effects[-1].message)


def answering(data: bytes) -> None:
    """Check that every request gets a reply, and that clients can only make permitted requests."""
    asked: list[Message] = []

    def handler(asked_for: wire.Request) -> Message:
        asked.append(asked_for.body)
        return asked_for.body

    reply = wire.decode_reply(answer(handler, data, CLIENT))
    assert type(asked[0]) is type(reply) if asked else isinstance(reply, Rejected)


def reply(data: bytes) -> None:
    """Fuzz reply decoding."""
    try:
        decoded = wire.decode_reply(data)
    except ProtocolError:
        return
    again = wire.encode_reply(decoded)
    assert wire.encode_reply(wire.decode_reply(again)) == again


def specification(data: bytes) -> None:
    """Fuzz the decoding of job specifications, which clients store and nodes read."""
    try:
        spec = decode_specification(data)
    except ProtocolError:
        return
    encoded = msgspec.msgpack.encode(spec)
    assert msgspec.msgpack.encode(decode_specification(encoded)) == encoded


def serializer(data: bytes) -> None:
    """Fuzz the parsers for call, result and handshake frame bodies."""
    for cut in (read_call, read_result, read_handshake):
        try:
            cut(data)
        except ProtocolError:
            continue


class PairChannel(Channel):
    """A channel over a socket pair, which does not support TCP options."""

    def _set_options(self) -> None:
        pass


def channel(data: bytes) -> None:
    """Read frames from a socket until one is rejected, with and without compression."""
    _frames(data, may_be_compressed=False)
    _frames(data, may_be_compressed=True)


def _frames(data: bytes, *, may_be_compressed: bool) -> None:
    ours, theirs = socket.socketpair()
    end = PairChannel(ours)
    if may_be_compressed:
        end.enable_compression(sends=False)
    with ours, theirs:
        theirs.sendall(data[: 1 << 16])
        theirs.shutdown(socket.SHUT_WR)
        try:
            while True:
                end.receive(KINDS, time.monotonic() + 5)
        except (ConnectionLost, ProtocolError):
            return


def greeting(data: bytes) -> None:
    """Fuzz the parsing of handshake messages."""
    text = data.decode("ascii", "ignore")
    try:
        plane = BulkPlane.parse(text)
    except ProtocolError:
        pass
    else:
        assert 0 < plane.port < 65536
        assert BulkPlane.parse(str(plane)) == plane
    try:
        nonce = _check_hello(text, "control", words_max=3)
    except CallerRejected:
        return
    assert text.startswith("map-reduce/13 control")
    assert " " not in nonce


def pieces(data: bytes) -> None:
    """Write chunks at arbitrary offsets, and check that completed blocks are intact."""
    store, whole = MemoryBlockStore(), bytes(range(64))
    for at in range(0, len(data) - 4, 5):
        block, size, offset, length, operation = data[at : at + 5]
        content = whole[: size % 65]
        ref = BlockRef(f"b/{block % 4}", len(content), digest_of(content))
        try:
            if operation % 8 == 7:
                store.discard(ref.name)
            elif operation % 8 == 6:
                found, found_size = store.read(ref.name, offset % 65, length)
                assert found == whole[:found_size][offset % 65 :][:length]
            else:
                start = offset % 70
                piece = content[start : start + length % 65] if operation % 8 else data[:length]
                if store.put_chunk(ref, start - (operation == 5), piece):
                    assert store.bytes_in_memory(ref.name) is not None
        except (BlockMissingError, BlockCorruptError, ProtocolError):
            continue


def records(data: bytes) -> None:
    """Fuzz the decoding of a record replica's journal."""
    try:
        journal = decode(data)
    except (DamagedJournal, ConfigError):
        return
    assert 0 <= journal.cut_bytes <= len(data)


def cluster_file(data: bytes) -> None:
    """Fuzz the parsing of the cluster file and its addresses."""
    try:
        content = decode_cluster_file(data, Path("cluster.json"))
        for text in content.addresses:
            address = Address.parse(text)
            assert Address.parse(str(address)) == address
    except ConfigError:
        return


def certificate_names(data: bytes) -> None:
    """Fuzz the extraction of a caller's identity from a trusted certificate."""
    parts = data.decode("utf-8", "replace").split("\n")
    kinds = ("DNS", "IP Address", "URI", "email", "DirName")
    names = tuple((kinds[len(part) % 5], part) for part in parts[1:])
    caller = identify_caller({"subject": ((("commonName", parts[0]),),), "subjectAltName": names})
    if caller is not None:
        assert sum(name.startswith("urn:map-reduce:role:") for _, name in names) == 1
        assert caller.hosts is not None
        caller.is_authorized_for_host(parts[0])
        str(caller)


def certificate(data: bytes) -> None:
    """Fuzz the loading of CA certificates, and the handling of the fields that OpenSSL parses."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        context.load_verify_locations(cadata=data)
        read = context.get_ca_certs()
    except (ssl.SSLError, ValueError):
        return
    for one in read:
        identify_caller(one)


def worker(data: bytes) -> None:
    """Fuzz the decoding of a worker's messages to its node, which user code could corrupt."""
    reader = node_frame_reader()
    reader._buffer += data
    try:
        for message in reader.messages():
            msgspec.msgpack.encode(message)
    except ProtocolError:
        return


TARGETS: dict[str, Callable[[bytes], None]] = {
    target.__name__: target
    for target in (
        *(request, answering, reply, specification, serializer, channel, greeting),
        *(pieces, records, cluster_file, certificate_names, certificate, worker),
    )
}
