"""Turn messages into bytes, and the bytes of a request into the bytes of its reply.

Messages are encoded as msgpack, and checked against the types of ``messages``. A request is the
array ``[cluster_id, sender, body]``; a body or a reply is the array ``[name of its type,
fields...]``. Decoding checks every type and length. Bytes that are not a message only ever raise
:class:`~map_reduce.errors.ProtocolError`. Memory is allocated only for bytes that are there, not
for sizes that they claim. Elements after the last known field of a message are ignored, so a later
version can append fields.

:func:`answer` is the way through a node: decode, check the caller's role, ask the handler, encode.
There is a reply even if the handler fails.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, TypeVar

import msgspec

from map_reduce.dht.transport import Handler, Hold, ToHold
from map_reduce.dht.transport.roles import Caller, explain_denial, with_caller_name
from map_reduce.errors import ProtocolError
from map_reduce.messages import MESSAGES, Message, No, Request
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.identifiers import Member

log = logging.getLogger("map_reduce.transport")

Decoded = TypeVar("Decoded")

MESSAGE_BYTES_MAX = 4 * 1024 * 1024
"""The longest encoded request or reply that is sent or read."""


if TYPE_CHECKING:
    _AnyMessage = Message
else:
    _AnyMessage = reduce(or_, MESSAGES)


class _Envelope(msgspec.Struct, frozen=True, array_like=True):
    """A Request for decoding: msgspec needs the possible types of the body."""

    cluster_id: str
    sender: Member | None
    body: _AnyMessage


_encoder = msgspec.msgpack.Encoder()


def encode_request(request: Request) -> bytes:
    """The bytes of a request.

    Raises:
        ProtocolError: the request is longer than MESSAGE_BYTES_MAX, or a value cannot be encoded.
    """
    return _encode(request, type(request.body).__name__)


def decode_request(data: bytes | memoryview) -> Request:
    """The request in the bytes.

    Raises:
        ProtocolError: they are not a request.
    """
    envelope = _decode(_Envelope, data, "request")
    return Request(envelope.cluster_id, envelope.sender, envelope.body)


def encode_reply(reply: Message) -> bytes:
    """The bytes of a reply.

    Raises:
        ProtocolError: see :func:`encode_request`.
    """
    return _encode(reply, type(reply).__name__)


def decode_reply(data: bytes | memoryview) -> Message:
    """The reply in the bytes.

    Raises:
        ProtocolError: they are not a message.
    """
    message: Message = _decode(_AnyMessage, data, "reply")
    return message


def _encode(value: Request | Message, name: str) -> bytes:
    try:
        data = _encoder.encode(value)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise ProtocolError(f"a {name} cannot be encoded: {error}") from error
    if len(data) > MESSAGE_BYTES_MAX:
        raise ProtocolError(
            f"a {name} of {len(data)} bytes was not sent: the limit is {MESSAGE_BYTES_MAX} "
            "bytes; larger data is sent as a block, in pieces"
        )
    return data


def _decode(kind: type[Decoded], data: bytes | memoryview, noun: str) -> Decoded:
    if len(data) > MESSAGE_BYTES_MAX:
        raise ProtocolError(
            f"a {noun} of {len(data)} bytes exceeds the limit of {MESSAGE_BYTES_MAX}"
        )
    try:
        return msgpack_decoder(kind).decode(data)
    except NOT_DECODABLE as error:
        raise ProtocolError(f"{len(data)} bytes are not a {noun}: {error}") from error


AwaitRequest = Callable[[Request], None]
"""Returns when it is time to answer."""


def answer(
    handler: Handler,
    data: bytes | memoryview,
    caller: Caller,
    wait: AwaitRequest = lambda request: None,
) -> bytes:
    """Check that the caller may send this request, ``wait``, and ask the handler.

    Raises only the errors of ``wait``. All other errors are logged here and answered by a No. If
    the error is this node's fault, the No has no details; the traceback is in this node's log.
    """
    try:
        request = decode_request(data)
    except ProtocolError as error:
        log.info("refused a request: %s", error)
        return encode_reply(No(f"the request is invalid: {error}"))
    name = type(request.body).__name__
    if (reason := explain_denial(caller, request)) is not None:
        log.warning("refused a %s: %s", name, reason)
        return encode_reply(No(reason))
    wait(request)
    try:
        return encode_reply(handler(with_caller_name(request, caller)))
    except ProtocolError as error:
        log.error("no reply to a %s from %s: %s", name, request.sender or "a client", error)
    except Exception:  # any fault of a handler must reach the log and the peer
        log.exception("answering a %s from %s failed", name, request.sender or "a client")
    return encode_reply(_internal_error(name))


def request_hold(to_hold: ToHold | None, request: Request) -> Hold | None:
    """Ask the node whether to hold the request. If that raises, the request is not held."""
    try:
        return None if to_hold is None else to_hold(request)
    except Exception:  # the request is answered all the same
        log.exception("waiting for a %s failed", type(request.body).__name__)
        return None


def _internal_error(name: str) -> Message:
    return No(f"internal error while answering a {name}; see the log of that node")
