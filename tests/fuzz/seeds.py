"""Seed inputs for the fuzzer: valid examples for each target.

They are generated on each run, so that new message types are included. Inputs that the fuzzer has
discovered are in ``corpus``.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterator
from pathlib import Path

import msgspec
from message_samples import sample

from map_reduce.dht.records.journal_format import (
    ENTRIES_AT,
    MARK_AT,
    JournalHeader,
    encode_entry,
    encode_mark,
)
from map_reduce.dht.records.journal_format import encode_start as encode_journal_start
from map_reduce.dht.records.paxos import Held
from map_reduce.dht.transport import wire
from map_reduce.dht.transport.handshake import BulkPlane
from map_reduce.messages import MESSAGES, JobSpec, Message, Request
from map_reduce.workers.frames import Ended, Ready, Report, encode_frame

CORPUS = Path(__file__).parent / "corpus"


def journal() -> bytes:
    """A small journal of records."""
    entry = encode_entry(sample(Held))
    data = bytearray(encode_journal_start(JournalHeader(1, 2))) + entry
    mark = encode_mark(ENTRIES_AT + len(entry))
    data[MARK_AT : MARK_AT + len(mark)] = mark
    return bytes(data)


def frame(kind: int, body: bytes, flags: int = 0) -> bytes:
    """Build a frame of our protocol with Pyro4's own encoder."""
    from Pyro4.message import Message as PyroMessage

    header = PyroMessage(kind, b"", 77, flags, 1)
    header.data_size = len(body)
    return bytes(header.to_bytes() + body)


def seeds_of(target: str) -> list[bytes]:
    """Return a target's seed inputs, including its corpus."""
    bodies: list[Message] = [sample(kind) for kind in MESSAGES]
    requests = [wire.encode_request(Request("", None, body)) for body in bodies]
    replies = [wire.encode_reply(body) for body in bodies]
    calls = [b"cmap_reduce\nrpc\n" + data for data in requests[:3]]
    named = "n1\nurn:map-reduce:role:node\n10.0.0.5\nnode1.example\n"
    made: dict[str, list[bytes]] = {
        "request": requests,
        "answering": requests,
        "reply": replies,
        "specification": [msgspec.msgpack.encode(sample(JobSpec))],
        "serializer": [*calls, b"b" + replies[0], b"hmap-reduce/13 control"],
        "channel": [
            frame(4, calls[0]) + frame(1, b"hhello"),
            frame(5, b"b" + replies[0]),
            frame(
                5,
                (1 + len(replies[0])).to_bytes(4, "little") + zlib.compress(b"b" + replies[0]),
                flags=2,
            ),
        ],
        "greeting": [
            str(BulkPlane(4711, "7f3a")).encode(),
            b"map-reduce/13 control " + b"1" * 32,
            b"map-reduce/13 control",
        ],
        "pieces": [bytes((1, 64, 0, 64, 1)), bytes((1, 9, 0, 4, 1, 1, 9, 4, 5, 1, 1, 9, 0, 9, 6))],
        "records": [journal()],
        "cluster_file": [
            b'{"cluster_id": "1", "addresses": ["127.0.0.1:9000", "[::1]:1"], "pid": 1}',
        ],
        "certificate_names": [named.encode(), named.replace("node", "client").encode()],
        "certificate": [],
        "worker": [encode_frame(one) for one in (Ready(), sample(Report), sample(Ended))],
    }
    return made[target] + [path.read_bytes() for path in sorted((CORPUS / target).glob("*"))]


def changed(data: bytes, others: list[bytes], draw: random.Random) -> Iterator[bytes]:
    """Yield endless mutations, such as bit flips, boundary values, repeats and splices."""
    while True:
        new = bytearray(data)
        for _ in range(draw.choice((1, 1, 1, 2, 4))):
            at = draw.randrange(len(new) + 1)
            end = min(len(new), at + draw.choice((1, 1, 2, 4, 8, 64)))
            way = draw.randrange(7)
            if way == 0 and at < len(new):
                new[at] ^= 1 << draw.randrange(8)
            elif way == 1:
                new[at:end] = draw.randbytes(end - at)
            elif way == 2:
                number = draw.choice((0, 1, 0x7F, 0x80, 0xFF, 0x7FFF, 0xFFFF, 0x7FFFFFFF, 1 << 31))
                new[at:end] = number.to_bytes(8, "big")[-max(1, end - at) :]
            elif way == 3:
                del new[at:end]
            elif way == 4:
                new[at:at] = new[at:end] * draw.choice((1, 2, 16))
            elif way == 5:
                new[at:at] = draw.choice(
                    (b"\xdd\xff\xff\xff\xff", b"\xdb\x7f\xff\xff\xff", b"\x91")
                )
            else:
                other = draw.choice(others)
                new[at:] = other[draw.randrange(len(other) + 1) :]
        yield bytes(new[: 1 << 16])
