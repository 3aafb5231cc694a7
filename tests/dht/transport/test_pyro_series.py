"""Request pipelining: a connection sends the next request before reading the previous reply."""

from __future__ import annotations

import threading
from collections.abc import Callable

import pytest

from map_reduce.dht.transport import Handler
from map_reduce.dht.transport.connection_pool import Connection
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import Unreachable
from map_reduce.messages import BlockRef, Done, Message, Ping, PutChunk, Rejected, Request
from map_reduce.messages.identifiers import CHUNK_BYTES, DIGEST_BYTES, Address

WAIT_S = 30.0
REF = BlockRef("a block", 4, bytes(DIGEST_BYTES))
PIECES = [Request("", None, PutChunk(REF, offset, bytes(CHUNK_BYTES))) for offset in range(4)]

Transports = Callable[..., PyroTransport]


def serve(server: PyroTransport, handler: Handler) -> Address:
    address = server.listen(Address("127.0.0.1", 0))
    server.serve(handler)
    return address


def tell_offset(request: Request) -> Message:
    return Rejected(str(request.body.offset))


def always(reply: Message) -> bool:
    return True


@pytest.mark.parametrize(("size", "under_way"), [(CHUNK_BYTES, 2), (1, 4)])
def test_series_pipelines_requests_with_separate_deadlines(
    transport: Transports, monkeypatch: pytest.MonkeyPatch, size: int, under_way: int
) -> None:
    steps, deadlines = [], []

    def note(name: str) -> None:
        method = getattr(Connection, name)

        def noting(*arguments):
            steps.append(name)
            deadlines.append(arguments[-1])
            return method(*arguments)

        monkeypatch.setattr(Connection, name, noting)

    note("post")
    note("read_reply")
    pieces = [Request("", None, PutChunk(REF, offset, bytes(size))) for offset in range(4)]
    replies = transport().call_series(serve(transport(), tell_offset), pieces, always, WAIT_S)
    assert replies == [Rejected("0"), Rejected("1"), Rejected("2"), Rejected("3")]
    assert steps == [
        *["post"] * under_way,
        *["read_reply", "post"] * (4 - under_way),
        *["read_reply"] * under_way,
    ]
    assert deadlines == sorted(set(deadlines))


def test_aborted_series_leaves_no_unread_reply_on_connection(transport: Transports) -> None:
    client, address = transport(), serve(transport(), tell_offset)
    replies = client.call_series(address, PIECES, lambda reply: False, WAIT_S)
    assert replies == [Rejected("0"), Rejected("1")]
    assert client.call(address, PIECES[3], WAIT_S) == Rejected("3")


def test_series_is_retried_if_pooled_connection_drops(transport: Transports) -> None:
    client, server = transport(), transport()
    offsets = []

    def cut_once(request: Request) -> Message:
        offsets.append(request.body.offset)
        if offsets == [3, 0]:
            serving = server._daemons[1].transportServer
            with serving._lock:
                serving._served[threading.current_thread()].abort()
        return tell_offset(request)

    address = serve(server, cut_once)
    client.call(address, PIECES[3], WAIT_S)
    assert client.call_series(address, PIECES[:2], always, WAIT_S) == [Rejected("0"), Rejected("1")]
    assert offsets == [3, 0, 0, 1]


def test_first_requests_use_connections_opened_in_advance(
    transport: Transports, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, address = transport(), serve(transport(), lambda request: Done())
    open_connection, openers = client._pool.open, []

    def note_opener(*arguments):
        openers.append(threading.current_thread())
        return open_connection(*arguments)

    monkeypatch.setattr(client._pool, "open", note_opener)
    client.connect_ahead([address])
    assert client.call(address, PIECES[0], WAIT_S) == Done()
    assert client.call(address, Request("", None, Ping()), WAIT_S) == Done()
    # The count varies, because either handshake can supply the address of the bulk daemon.
    assert len(openers) in (2, 3)
    assert threading.current_thread() not in openers


def test_series_to_frozen_node_times_out(transport: Transports) -> None:
    thawed = threading.Event()

    def freeze(request: Request) -> Message:
        thawed.wait(WAIT_S)
        return Done()

    address = serve(transport(), freeze)
    try:
        with pytest.raises(Unreachable, match=r"no reply to PutChunk within 0\.1 s"):
            transport().call_series(address, PIECES, always, 0.1)
    finally:
        thawed.set()
