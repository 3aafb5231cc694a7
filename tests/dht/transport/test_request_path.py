"""A request's path through a node: decoding, authorization, waiting and the handler."""

import pytest
from message_samples import sample
from msgspec.structs import replace

from map_reduce.dht.transport import wire
from map_reduce.dht.transport.roles import Caller, Role
from map_reduce.errors import ProtocolError
from map_reduce.messages import BlockChunk, CancelJob, Done, Ping, Rejected, Request
from map_reduce.messages.identifiers import Address, Member

CLIENT = Caller(Role.CLIENT, "bob", frozenset())
PING = Request("cluster", None, Ping())


def answer(handler, request, caller=CLIENT, **options):
    data = request if isinstance(request, bytes) else wire.encode_request(request)
    return wire.decode_reply(wire.answer(handler, data, caller, **options))


def test_handler_sees_certificate_name_instead_of_claimed_name():
    cancel = Request("cluster", None, replace(sample(CancelJob), job_id="a" * 64, by="alice"))
    for caller, name in ((CLIENT, "bob"), (CLIENT._replace(hosts=None), "")):
        assert answer(lambda request: Rejected(request.body.by), cancel, caller) == Rejected(name)


def test_authorized_request_waits_before_it_is_handled():
    calls = []
    assert (
        answer(lambda request: calls.append("handled") or Done(), PING, wait=calls.append) == Done()
    )
    assert calls == [PING, "handled"]


def test_invalid_or_unauthorized_request_neither_waits_nor_is_handled():
    calls = []
    as_node = Request("cluster", Member(Address("node", 1), 1), Ping())
    for request, reason in ((b"?", "invalid"), (as_node, "not a member")):
        assert reason in answer(calls.append, request, wait=calls.append).reason
    assert calls == []


def test_handler_failure_is_logged_and_rejected_without_details(caplog):
    for handler in (lambda request: {}["secret"], lambda request: Rejected(object())):
        caplog.clear()
        reason = answer(handler, PING).reason
        assert reason == "internal error while answering a Ping; see the log of that node"
        assert [record.levelname for record in caplog.records] == ["ERROR"]


def test_error_while_waiting_propagates():
    with pytest.raises(KeyError):
        answer(lambda request: Done(), PING, wait=lambda request: {}["gone"])


def test_request_is_not_held_if_long_poll_callback_is_missing_or_fails():
    assert wire.get_pending_long_poll(lambda request: [request], PING) == [PING]
    assert wire.get_pending_long_poll(None, PING) is None
    assert wire.get_pending_long_poll(lambda request: {}["bug"], PING) is None


def test_message_of_exactly_the_size_limit_is_accepted(monkeypatch):
    reply = BlockChunk(b"123", 3)
    data = wire.encode_reply(reply)
    monkeypatch.setattr(wire, "MESSAGE_BYTES_MAX", len(data))
    assert wire.decode_reply(wire.encode_reply(reply)) == reply
    monkeypatch.setattr(wire, "MESSAGE_BYTES_MAX", len(data) - 1)
    with pytest.raises(ProtocolError, match="limit"):
        wire.encode_reply(reply)
    with pytest.raises(ProtocolError, match="limit"):
        wire.decode_reply(data)
