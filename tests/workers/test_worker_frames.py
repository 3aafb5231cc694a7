"""Frames between a node and a worker process."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from worker_orders import order, the_list

from map_reduce.errors import ProtocolError
from map_reduce.messages import Checked
from map_reduce.messages.local_files import LocalInput, LocalSource
from map_reduce.workers import frames
from map_reduce.workers.frames import (
    Ended,
    FromWorker,
    Ready,
    Recalled,
    Report,
    Run,
    encode_frame,
    node_frame_reader,
    worker_frame_reader,
)

COUNTS = st.integers(0, 2**63)
MESSAGES: st.SearchStrategy[FromWorker] = st.one_of(
    st.just(Ready()),
    st.builds(Report, COUNTS, COUNTS, COUNTS, st.text()),
    st.builds(Ended, COUNTS, st.just(Checked()), st.booleans(), st.text()),
    st.builds(Recalled, COUNTS, st.booleans()),
)


def received(data: bytes, pieces: list[int]) -> list[FromWorker]:
    """Send ``data`` in chunks of these sizes, and return the messages that the node decodes."""
    reader = node_frame_reader()
    found: list[FromWorker] = []
    ours, theirs = socket.socketpair()
    with ours, theirs:
        start = 0
        for size in [*pieces, len(data)]:
            if piece := data[start : start + size]:
                theirs.sendall(piece)
                assert reader.receive(ours)
                found += reader.messages()
            start += size
        theirs.close()
        assert not reader.receive(ours)
    return found


@pytest.mark.long
@settings(max_examples=30)
@given(st.lists(MESSAGES, max_size=5), st.lists(st.integers(1, 20)))
def test_messages_are_reassembled_for_any_stream_fragmentation(
    messages: list[FromWorker], pieces: list[int]
) -> None:
    data = b"".join(encode_frame(message) for message in messages)
    assert received(data, pieces) == messages


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc1",
        msgspec.msgpack.encode(["Run", 1]),
        msgspec.msgpack.encode(["Recall", "one"]),
        msgspec.msgpack.encode(["Report", "one", 2, 3, ""]),
        msgspec.msgpack.encode(["Ended", 1, ["Done"], False, ""]),
    ],
)
def test_invalid_messages_of_a_worker_are_protocol_errors(body: bytes) -> None:
    with pytest.raises(ProtocolError):
        received(len(body).to_bytes(4, "big") + body, [])


def test_oversized_length_prefix_is_rejected() -> None:
    with pytest.raises(ProtocolError, match="the limit is"):
        received(b"\xff\xff\xff\xff", [])


def test_encoding_oversized_frame_raises_protocol_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frames, "FRAME_BYTES_MAX", 100)
    with pytest.raises(ProtocolError, match="the limit is 100"):
        encode_frame(Report(1, 2, 3, "x" * 100))


def test_encoding_lone_surrogate_raises_protocol_error() -> None:
    with pytest.raises(ProtocolError, match="Unicode"):
        encode_frame(Report(1, 2, 3, "\udcff"))


@pytest.mark.posix  # Windows paths are Unicode, not bytes
def test_run_message_preserves_non_utf_8_paths() -> None:
    strange = Path(os.fsdecode(b"/tmp/\xff strange"))
    local = LocalInput(strange, strange / "split", (LocalSource(strange / "source", 3, 4),))
    wanted = order(the_list, [1])
    run = Run(7, wanted, local, strange)
    reader = worker_frame_reader()
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(encode_frame(run))
        reader.receive(ours)
    [arrived] = reader.messages()
    assert isinstance(arrived, Run)
    assert arrived.order == wanted
    assert arrived.local == local
    assert arrived.folder == strange
