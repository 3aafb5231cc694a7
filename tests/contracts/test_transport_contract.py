"""Contract tests for every ``Transport`` implementation."""

from __future__ import annotations

import contextlib
import logging
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from message_samples import sample
from transport_world import ALICE, WAIT_S, World, ask
from waiting import take_time

from map_reduce.dht.transport import Handler, Transport
from map_reduce.dht.transport.wire import MESSAGE_BYTES_MAX
from map_reduce.errors import ConfigError, NotListening, PortTakenError, ProtocolError, Unreachable
from map_reduce.messages import (
    MESSAGES,
    BlockChunk,
    BlockRef,
    CancelJob,
    ChunkStored,
    Done,
    GetChunk,
    GetNode,
    Message,
    Ping,
    Pong,
    PutChunk,
    Rejected,
    Request,
)

PIECE_BYTES = 1 << 20
REF = BlockRef("a block", PIECE_BYTES, b"digest")


def always(reply: Message) -> Handler:
    return lambda request: reply


@pytest.mark.long
@pytest.mark.parametrize("kind", MESSAGES, ids=lambda kind: kind.__name__)
def test_every_message_type_round_trips_as_request_and_reply(
    world: World, kind: type[Message]
) -> None:
    seen: list[Request] = []

    def echo(request: Request) -> Message:
        seen.append(request)
        return request.body

    _, address = world.node(echo)
    body = sample(kind)
    reply = world.transport().call(address, ask(body), WAIT_S)
    if isinstance(body, CancelJob):  # The receiver fills in the sender's identity.
        assert reply.by in ("", "node")
        body = CancelJob(body.job_id, reply.by)
    assert reply == body
    assert type(reply) is kind
    assert seen == [ask(body)]


def test_client_request_without_cluster_or_sender_is_delivered(world: World) -> None:
    seen: list[Request] = []

    def handler(request: Request) -> Message:
        seen.append(request)
        return Done()

    _, address = world.node(handler)
    world.transport().call(address, Request("", None, Ping()), WAIT_S)
    assert seen == [Request("", None, Ping())]


def test_caller_receives_copy_of_reply_object(world: World) -> None:
    kept = Pong(ALICE)
    _, address = world.node(always(kept))
    reply = world.transport().call(address, ask(Ping()), WAIT_S)
    assert reply == kept
    assert reply is not kept


def test_node_can_call_itself_and_other_nodes(world: World) -> None:
    one, at_one = world.node(always(Rejected("one")))
    two, at_two = world.node(always(Rejected("two")))
    assert at_one != at_two
    for caller in (one, two):
        assert caller.call(at_one, ask(Ping()), WAIT_S) == Rejected("one")
        assert caller.call(at_two, ask(Ping()), WAIT_S) == Rejected("two")


@pytest.mark.parametrize("body", [Ping(), GetChunk("a block", 0, 1)], ids=["control", "bulk"])
def test_requests_are_handled_concurrently(world: World, body: Message) -> None:
    callers = 8
    together = threading.Barrier(callers)

    def meet(request: Request) -> Message:
        together.wait(WAIT_S)
        return Done()

    _, address = world.node(meet)
    transport = world.transport()
    with ThreadPoolExecutor(callers) as threads:
        replies = [
            threads.submit(transport.call, address, ask(body), WAIT_S) for _ in range(callers)
        ]
        assert [reply.result(WAIT_S) for reply in replies] == [Done()] * callers


@pytest.mark.long
def test_concurrent_callers_receive_their_own_replies(world: World) -> None:
    _, address = world.node(lambda request: request.body)
    transport = world.transport()

    def call(number: int) -> bool:
        body = Rejected(f"caller {number}")
        return all(transport.call(address, ask(body), WAIT_S) == body for _ in range(50))

    with ThreadPoolExecutor(8) as threads:
        assert all(threads.map(call, range(8)))


@pytest.mark.parametrize("body", [Ping(), GetChunk("a block", 0, 1)], ids=["control", "bulk"])
def test_call_times_out_while_handler_is_still_running(world: World, body: Message) -> None:
    release = threading.Event()

    def handler(request: Request) -> Message:
        if request.body == body:
            release.wait(WAIT_S)
        return Done()

    _, address = world.node(handler)
    transport = world.transport()
    try:
        with pytest.raises(Unreachable, match=str(address.port)):
            transport.call(address, ask(body), 0.1)
        assert not release.is_set()
        assert transport.call(address, ask(GetNode()), WAIT_S) == Done()
    finally:
        release.set()
    assert transport.call(address, ask(body), WAIT_S) == Done()


def test_slow_reply_within_timeout_is_received(world: World) -> None:
    def slow(request: Request) -> Message:
        take_time(0.3)
        return Done()

    _, address = world.node(slow)
    assert world.transport().call(address, ask(Ping()), WAIT_S) == Done()


def test_late_reply_is_not_mistaken_for_next_reply(world: World) -> None:
    release = threading.Event()
    answered = threading.Event()

    def handler(request: Request) -> Message:
        if isinstance(request.body, Ping):
            release.wait(WAIT_S)
            answered.set()
        return Rejected(type(request.body).__name__)

    _, address = world.node(handler)
    transport = world.transport()
    # Connect first, because connecting can take longer than 0.1 s.
    transport.call(address, ask(GetNode()), WAIT_S)
    with pytest.raises(Unreachable):
        transport.call(address, ask(Ping()), 0.1)
    release.set()
    assert answered.wait(WAIT_S)
    assert transport.call(address, ask(GetNode()), WAIT_S) == Rejected("GetNode")


def test_zero_or_negative_timeout_raises_unreachable(world: World) -> None:
    _, address = world.node(always(Done()))
    release = threading.Event()

    def slow_handler(request: Request) -> Message:
        release.wait(WAIT_S)
        return Done()

    _, slow = world.node(slow_handler)
    transport = world.transport()
    for timeout_s in (0.0, -1.0):
        with pytest.raises(Unreachable):
            transport.call(slow, ask(Ping()), timeout_s)
    release.set()
    assert transport.call(address, ask(Ping()), WAIT_S) == Done()


def test_call_to_address_without_listener_raises_unreachable(world: World) -> None:
    gone, address = world.node(always(Done()))
    gone.close()
    for body in (Ping(), GetChunk("a block", 0, 1)):
        with pytest.raises(Unreachable, match=str(address.port)):
            world.transport().call(address, ask(body), WAIT_S)


def test_requests_are_not_handled_before_serve_is_called(world: World) -> None:
    node = world.transport()
    address = node.listen(world.anywhere)
    transport = world.transport()
    with pytest.raises(Unreachable):
        transport.call(address, ask(Ping()), 0.1)
    with ThreadPoolExecutor(1) as threads:
        early = threads.submit(transport.call, address, ask(Ping()), WAIT_S)
        node.serve(always(Done()))
        # A real port refuses the connection, whereas the in-memory transport makes callers wait.
        with contextlib.suppress(NotListening):
            assert early.result(WAIT_S) == Done()
    assert transport.call(address, ask(Ping()), WAIT_S) == Done()


def test_one_mebibyte_chunks_can_be_sent_and_received(world: World) -> None:
    data = bytes(range(256)) * (PIECE_BYTES // 256)
    seen: list[bytes] = []

    def handler(request: Request) -> Message:
        if isinstance(request.body, PutChunk):
            seen.append(request.body.data)
            return ChunkStored(True)
        return BlockChunk(data, len(data))

    _, address = world.node(handler)
    transport = world.transport()
    stored = transport.call(address, ask(PutChunk(REF, 0, data)), WAIT_S)
    assert stored == ChunkStored(True)
    assert seen == [data]
    assert type(seen[0]) is bytes
    fetched = transport.call(address, ask(GetChunk(REF.name, 0, PIECE_BYTES)), WAIT_S)
    assert fetched == BlockChunk(data, len(data))


def test_message_at_size_limit_is_sent_and_larger_message_is_rejected(world: World) -> None:
    head_bytes = (
        len(msgspec.msgpack.encode(ask(PutChunk(REF, 0, b"x" * PIECE_BYTES)))) - PIECE_BYTES
    )
    data = b"x" * (MESSAGE_BYTES_MAX - head_bytes)
    _, address = world.node(always(Done()))
    transport = world.transport()
    assert transport.call(address, ask(PutChunk(REF, 0, data)), WAIT_S) == Done()
    with pytest.raises(ProtocolError, match=f"PutChunk of {MESSAGE_BYTES_MAX + 1} bytes"):
        transport.call(address, ask(PutChunk(REF, 0, data + b"x")), WAIT_S)


def test_oversized_reply_becomes_internal_error(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    _, address = world.node(always(BlockChunk(b"x" * (MESSAGE_BYTES_MAX + 1), 1)))
    with caplog.at_level(logging.ERROR, "map_reduce.dht.transport"):
        reply = world.transport().call(address, ask(GetChunk("a block", 0, 1)), WAIT_S)
    assert isinstance(reply, Rejected)
    assert reply.reason.startswith("internal error")
    assert f"{MESSAGE_BYTES_MAX}" in caplog.text


def test_handler_exception_is_logged_but_not_revealed_to_caller(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    def faulty(request: Request) -> Message:
        raise ValueError("the secret of line 7")

    _, address = world.node(faulty)
    transport = world.transport()
    with caplog.at_level(logging.ERROR, "map_reduce.dht.transport"):
        replies = [transport.call(address, ask(Ping()), WAIT_S) for _ in range(3)]
    for reply in replies:
        assert isinstance(reply, Rejected)
        assert reply.reason.startswith("internal error")
        assert "secret" not in reply.reason
    assert "the secret of line 7" in caplog.text


def test_unencodable_message_raises_protocol_error(world: World) -> None:
    _, address = world.node(always(Done()))
    for body in (Rejected("\ud800"), GetChunk("a block", 1 << 70, 1), Rejected(object())):  # type: ignore[arg-type]
        with pytest.raises(ProtocolError, match=type(body).__name__):
            world.transport().call(address, ask(body), WAIT_S)


def test_address_is_in_use_until_listener_closes(world: World) -> None:
    one, address = world.node(always(Done()))
    with pytest.raises(PortTakenError, match=str(address.port)):
        world.transport().listen(address)
    one.close()
    _, again = world.node(always(Done()), address)
    assert again == address


def test_serve_before_listen_and_repeated_listen_are_rejected(world: World) -> None:
    transport = world.transport()
    with pytest.raises(ConfigError, match="listen"):
        transport.serve(always(Done()))
    transport.listen(world.anywhere)
    with pytest.raises(ConfigError, match="already listens"):
        transport.listen(world.anywhere)


@pytest.mark.parametrize("body", [Ping(), GetChunk("a block", 0, 1)], ids=["control", "bulk"])
def test_caller_reconnects_to_node_restarted_at_same_address(world: World, body: Message) -> None:
    caller = world.transport()
    first, address = world.node(always(Rejected("first")))
    assert caller.call(address, ask(body), WAIT_S) == Rejected("first")
    assert caller.call(address, ask(body), WAIT_S) == Rejected("first")
    first.close()
    world.node(always(Rejected("second")), address)
    assert caller.call(address, ask(body), WAIT_S) == Rejected("second")


def test_closing_node_fails_pending_calls_to_that_node(world: World) -> None:
    release = threading.Event()
    arrived = threading.Event()

    def handler(request: Request) -> Message:
        arrived.set()
        release.wait(WAIT_S)
        return Done()

    node, address = world.node(handler)
    transport = world.transport()
    with ThreadPoolExecutor(2) as threads:
        call = threads.submit(transport.call, address, ask(Ping()), 10 * WAIT_S)
        assert arrived.wait(WAIT_S)
        closing = threads.submit(node.close)
        with pytest.raises(Unreachable):
            call.result(WAIT_S)
        release.set()
        closing.result(WAIT_S)


@pytest.mark.parametrize("serving", [True, False], ids=["asked", "waiting"])
def test_closing_caller_fails_its_pending_calls(world: World, serving: bool) -> None:
    release = threading.Event()
    arrived = threading.Event()

    def handler(request: Request) -> Message:
        arrived.set()
        release.wait(WAIT_S)
        return Done()

    node = world.transport()
    address = node.listen(world.anywhere)
    if serving:
        node.serve(handler)
    transport = world.transport()
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(transport.call, address, ask(Ping()), 10 * WAIT_S)
        if serving:
            assert arrived.wait(WAIT_S)
        transport.close()
        with pytest.raises(Unreachable):
            call.result(WAIT_S)
        release.set()


def test_call_on_closed_transport_raises_unreachable(world: World) -> None:
    _, address = world.node(always(Done()))
    transport = world.transport()
    transport.call(address, ask(Ping()), WAIT_S)
    transport.close()
    with pytest.raises(Unreachable, match="closed"):
        transport.call(address, ask(Ping()), WAIT_S)


def test_close_is_idempotent_and_leaks_no_threads(world: World) -> None:
    before = set(threading.enumerate())
    node, address = world.node(always(Done()))
    client = world.transport()
    for body in (Ping(), GetChunk("a block", 0, 1)):
        client.call(address, ask(body), WAIT_S)
    node.close()
    client.close()
    assert set(threading.enumerate()) == before
    node.close()
    client.close()


def test_transport_can_be_closed_before_listen_or_serve(world: World) -> None:
    listening = world.transport()
    address = listening.listen(world.anywhere)
    listening.close()
    world.transport().close()
    _, again = world.node(always(Done()), address)
    assert again == address


def test_handler_can_close_its_own_transport(world: World) -> None:
    nodes: list[Transport] = []
    closed = threading.Event()

    def stop(request: Request) -> Message:
        nodes[0].close()
        closed.set()
        return Done()

    node, address = world.node(stop)
    nodes.append(node)
    with pytest.raises(Unreachable):
        world.transport().call(address, ask(Ping()), WAIT_S)
    assert closed.wait(WAIT_S)
