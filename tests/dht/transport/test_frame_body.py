"""The three kinds of frame bodies: calls, results and handshakes."""

from __future__ import annotations

import pickle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.dht.transport.frame_body import (
    HANDSHAKE_HEAD,
    RESULT_HEAD,
    encode_call_prefix,
    read_call,
    read_handshake,
    read_result,
)
from map_reduce.errors import ProtocolError

names = st.text("abcdefghijklmnopqrstuvwxyz_.0123456789", max_size=20)


@given(names, names, st.binary(max_size=200))
def test_call_body_round_trips(target: str, method: str, argument: bytes) -> None:
    assert read_call(encode_call_prefix(target, method) + argument) == (target, method, argument)


@given(st.binary(max_size=200))
def test_result_and_handshake_bodies_round_trip(data: bytes) -> None:
    assert read_result(RESULT_HEAD + data) == data
    assert read_handshake(HANDSHAKE_HEAD + data.hex().encode()) == data.hex()


@given(st.binary(max_size=200))
def test_arbitrary_bytes_parse_losslessly_or_raise_protocol_error(data: bytes) -> None:
    for head, read in ((RESULT_HEAD, read_result), (HANDSHAKE_HEAD, read_handshake)):
        try:
            value = read(data)
        except ProtocolError:
            continue
        assert head + (value.encode() if isinstance(value, str) else bytes(value)) == data
    try:
        target, method, argument = read_call(data)
    except ProtocolError:
        return
    assert encode_call_prefix(target, method) + bytes(argument) == data


def test_body_of_wrong_kind_is_rejected() -> None:
    for read, others in (
        (read_result, (HANDSHAKE_HEAD + b"x", encode_call_prefix("a", "b"))),
        (read_handshake, (RESULT_HEAD + b"x", encode_call_prefix("a", "b"))),
        (read_call, (RESULT_HEAD + b"x", HANDSHAKE_HEAD + b"x")),
    ):
        for data in (*others, b""):
            with pytest.raises(ProtocolError):
                read(data)


def test_call_with_overlong_or_malformed_name_is_rejected() -> None:
    for data in (b"c" + b"x" * 70 + b"\nrpc\n", b"cmap\xff\nrpc\n", b"c", b"\n\n", pickle.dumps(1)):
        with pytest.raises(ProtocolError):
            read_call(data)
