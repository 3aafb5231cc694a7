"""The wire format: every message round-trips, and invalid bytes are rejected."""

from __future__ import annotations

import contextlib
import enum
import functools
import struct
import sys
import tracemalloc
import types
from typing import Annotated, Any, Literal, Union, cast, get_args, get_origin, get_type_hints

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from message_samples import sample

from map_reduce.dht.transport import Ask, wire
from map_reduce.errors import ProtocolError
from map_reduce.messages import (
    MESSAGES,
    RANGES_MAX,
    BlockChunk,
    BlockRef,
    GetChunk,
    GetRanges,
    Message,
    Ping,
    PutChunk,
    ReduceWork,
    Rejected,
    Request,
)
from map_reduce.messages.blocks import REQUEST_DATA_BYTES_MAX
from map_reduce.messages.cache_blocks import ReadCached


@functools.cache
def values(kind: Any) -> st.SearchStrategy[Any]:
    """Return a Hypothesis strategy for a type that occurs in messages."""
    plain = {
        int: st.integers(-(1 << 63), (1 << 64) - 1),
        str: st.text(max_size=20),
        bytes: st.binary(max_size=50),
        bool: st.booleans(),
        float: st.floats(allow_nan=False),
        type(None): st.none(),
    }
    if kind in plain:
        return plain[kind]
    if get_origin(kind) is Annotated:
        bare, bounds = get_args(kind)
        if bounds.pattern is not None:
            return st.from_regex(bounds.pattern)
        if bounds.max_length is not None:
            # The generated values are always shorter than the limit.
            return values(bare)
        if bare is float:
            return st.floats(bounds.ge, bounds.le)
        return st.integers(bounds.ge, (1 << 63) - 1 if bounds.le is None else bounds.le)
    if get_origin(kind) is Literal:
        return st.sampled_from(get_args(kind))
    if get_origin(kind) in (Union, types.UnionType):
        return st.one_of(*map(values, get_args(kind)))
    if get_origin(kind) is tuple and get_args(kind)[-1] is not Ellipsis:
        return st.tuples(*map(values, get_args(kind)))
    if get_origin(kind) is tuple:
        return st.lists(values(get_args(kind)[0]), max_size=3).map(tuple)
    if get_origin(kind) is frozenset:
        return st.frozensets(values(get_args(kind)[0]), max_size=3)
    if get_origin(kind) is dict:
        return st.dictionaries(*map(values, get_args(kind)), max_size=3)
    if issubclass(kind, enum.Enum):
        return st.sampled_from(kind)
    assert issubclass(kind, msgspec.Struct), kind
    hints = get_type_hints(kind, include_extras=True)
    made = {ReduceWork: reduce_work, GetRanges: get_ranges, ReadCached: read_cached}.get(kind, kind)
    return st.builds(made, **{name: values(hints[name]) for name in kind.__struct_fields__})


def reduce_work(nodes: Any, rows: Any, **rest: Any) -> ReduceWork:
    """Build a valid ``ReduceWork``, by wrapping the generated node indices into range."""
    named = tuple((row[0] % len(nodes), *row[1:]) for row in rows) if nodes else ()
    return ReduceWork(nodes=nodes, rows=named, **rest)


def get_ranges(prefix: str, rows: Any) -> GetRanges:
    """Build a valid ``GetRanges``, by reducing the lengths to fit the total size limit."""
    return GetRanges(
        prefix, tuple((*row[:2], row[2] % (REQUEST_DATA_BYTES_MAX // 3)) for row in rows)
    )


def read_cached(names: Any, rows: Any) -> ReadCached:
    """Build a valid ``ReadCached``, in the same ways."""
    named = ((row[0] % len(names), *row[1:]) for row in rows if names)
    return ReadCached(names, get_ranges("", named).rows)


messages = st.one_of(*map(values, MESSAGES))
requests = st.builds(
    Request, st.text(max_size=20), values(get_type_hints(Request)["sender"]), messages
)


@pytest.mark.long
@given(requests)
def test_request_round_trips(request: Request) -> None:
    back = wire.decode_request(wire.encode_request(request))
    assert back == request
    assert type(back) is Request
    assert type(back.body) is type(request.body)


@pytest.mark.long
@given(messages)
def test_reply_round_trips(reply: Message) -> None:
    for data in (wire.encode_reply(reply), memoryview(wire.encode_reply(reply))):
        back = wire.decode_reply(data)
        assert back == reply
        assert type(back) is type(reply)


def check_request_or_protocol_error(data: bytes) -> None:
    try:
        request = wire.decode_request(data)
    except ProtocolError:
        return
    assert isinstance(request, Request)
    assert type(request.body) in MESSAGES
    # Compare the encodings, because a corrupted message can contain a NaN.
    encoded = wire.encode_request(request)
    assert wire.encode_request(wire.decode_request(encoded)) == encoded


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_or_raise_protocol_error(data: bytes) -> None:
    check_request_or_protocol_error(data)
    with contextlib.suppress(ProtocolError):
        assert type(wire.decode_reply(data)) in MESSAGES


@given(requests, st.data())
def test_corrupted_request_decodes_or_raises_protocol_error(
    request: Request, data: st.DataObject
) -> None:
    encoded = bytearray(wire.encode_request(request))
    place = data.draw(st.integers(0, len(encoded) - 1))
    encoded[place] = data.draw(st.integers(0, 255))
    check_request_or_protocol_error(bytes(encoded))


@given(requests, st.data())
def test_truncated_request_raises_protocol_error(request: Request, data: st.DataObject) -> None:
    encoded = wire.encode_request(request)
    cut = encoded[: data.draw(st.integers(0, len(encoded) - 1))]
    with pytest.raises(ProtocolError):
        wire.decode_request(cut)


def packed(*values: Any) -> bytes:
    return msgspec.msgpack.encode(values)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        packed("c", None),
        packed("c", None, ["Nothing"]),
        packed("c", None, ["Message"]),
        packed("c", None, ["Request", "c", None, ["Ping"]]),
        packed("c", None, ["No"]),
        packed("c", None, ["No", 5]),
        packed("c", None, ["No", b"bytes"]),
        packed(5, None, ["Ping"]),
        packed("c", ["127.0.0.1", 1], ["Ping"]),
        packed("c", None, {"type": "Ping"}),
        packed("c", None, ["Ping"]) + b"\x00",
        b"\x93\xa1c\xc0\x92\xa2No\xa1\xff",  # invalid UTF-8
        # Excessive nesting.
        b"\x94" + packed("c", None, ["Ping"])[1:] + b"\x91" * 500_000 + b"\xc0",
    ],
    ids=range(14),
)
def test_non_request_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(ProtocolError, match="bytes are not a request"):
        wire.decode_request(data)


@pytest.mark.parametrize("length", [1 << 20, 1 << 28, (1 << 32) - 1])
@pytest.mark.parametrize("opener", [b"\xdd", b"\xdf", b"\xdb", b"\xc6"], ids=lambda b: b.hex())
@pytest.mark.parametrize(
    "before",
    [b"", b"\x93\xa1c\xc0", b"\x93\xa1c\xc0\x95\xa7Cluster\xa1c", b"\x93\xa1c\xc0\x92\xa2No"],
)
@pytest.mark.sampled
def test_huge_declared_length_does_not_allocate_memory(
    before: bytes, opener: bytes, length: int
) -> None:
    data = before + opener + struct.pack(">I", length)
    tracemalloc.start()
    try:
        with pytest.raises(ProtocolError):
            wire.decode_request(data)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_extra_fields_from_newer_version_are_ignored() -> None:
    later = packed("c", None, ["No", "why", "and more"], "and more")
    assert wire.decode_request(later) == Request("c", None, Rejected("why"))


def parts_of_messages() -> list[type[msgspec.Struct]]:
    found = {
        kind
        for name, module in sys.modules.items()
        if name.startswith("map_reduce.messages.")
        for kind in vars(module).values()
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct)
    }
    return sorted(found - {msgspec.Struct, Message, Ask}, key=lambda kind: kind.__name__)


@pytest.mark.parametrize("kind", parts_of_messages(), ids=lambda kind: kind.__name__)
@pytest.mark.long
def test_every_nested_message_type_accepts_extra_fields(kind: type[msgspec.Struct]) -> None:
    """Rolling upgrades depend on older nodes ignoring new fields."""
    value = ReduceWork(1, 2, 3, "m", (), ()) if kind is ReduceWork else sample(kind)
    later = [*msgspec.msgpack.decode(msgspec.msgpack.encode(value)), "of a later version"]
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(later), type=kind) == value


def test_message_size_limit_applies_to_encoding_and_decoding() -> None:
    with pytest.raises(
        ProtocolError, match=r"BlockChunk of 4194.* bytes was not sent.* 4194304 bytes"
    ):
        wire.encode_reply(BlockChunk(b"x" * wire.MESSAGE_BYTES_MAX, 1))
    long = b"\x00" * (wire.MESSAGE_BYTES_MAX + 1)
    for decode in (wire.decode_request, wire.decode_reply):
        with pytest.raises(ProtocolError, match="exceeds the limit of 4194304"):
            decode(long)


@pytest.mark.parametrize(
    "body",
    [Rejected("\ud800"), Rejected(cast(str, object())), BlockChunk(b"", 1 << 64)],
    ids=["surrogate", "object", "int"],
)
def test_unencodable_message_raises_protocol_error(body: Message) -> None:
    with pytest.raises(ProtocolError, match=f"a {type(body).__name__} cannot be encoded"):
        wire.encode_request(Request("c", None, body))


def test_ping_request_encoding_is_stable() -> None:
    """Changing these bytes requires a new PROTOCOL version."""
    assert wire.encode_request(Request("c", None, Ping())) == b"\x93\xa1c\xc0\x91\xa4Ping"


@pytest.mark.parametrize(
    "body",
    [
        GetChunk("a", -1, 1),
        GetChunk("a", 0, -1),
        GetChunk("a", 0, 1 << 40),
        GetRanges("", (("a", -1, 1),)),
        GetRanges("", (("a", 0, -1),)),
        GetRanges("", (("a", 0, 0),) * (RANGES_MAX + 1)),
        PutChunk(BlockRef("a", -1, b""), 0, b""),
        PutChunk(BlockRef("a", 1, b""), -1, b""),
    ],
)
def test_out_of_range_offsets_and_lengths_are_rejected(body: Message) -> None:
    data = wire.encode_request(Request("", None, body))
    with pytest.raises(ProtocolError):
        wire.decode_request(data)


def test_ranges_exceeding_total_size_limit_are_rejected() -> None:
    """Each range is within the limit, but their sum is not."""
    right = Request(
        "", None, GetRanges("p/", (("a", 0, REQUEST_DATA_BYTES_MAX), ("b", 1 << 40, 0)))
    )
    data = wire.encode_request(right)
    assert wire.decode_request(data) == right
    # Change the last range's length from 0 to 1.
    wrong = data.removesuffix(b"\x00") + b"\x01"
    with pytest.raises(ProtocolError, match=str(REQUEST_DATA_BYTES_MAX)):
        wire.decode_request(wrong)
