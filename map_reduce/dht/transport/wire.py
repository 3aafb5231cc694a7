"""Encodes and decodes messages, and turns an encoded request into its encoded reply.

Messages are encoded as msgpack, and validated against the types in ``messages``. A request is the
array ``[cluster_id, sender, body]``. A body or a reply is the array ``[type name, fields...]``.
Decoding checks every type and length, and invalid input only ever raises
:class:`~map_reduce.errors.ProtocolError`. Memory is allocated only for the bytes actually received,
not for the sizes that they declare. Elements after a message's last known field are ignored, so
that a later version can append fields.

:func:`answer` is a request's path through a node: decode it, check the caller's role, call the
handler, and encode the reply. The caller gets a reply even if the handler fails.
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
from map_reduce.messages import MESSAGES, Message, Rejected, Request
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.identifiers import Member

log = logging.getLogger(__name__)

Decoded = TypeVar("Decoded")

MESSAGE_BYTES_MAX = 4 * 1024 * 1024
"""Maximum size of an encoded request or reply, for both sending and receiving."""


if TYPE_CHECKING:
    _AnyMessage = Message
else:
    _AnyMessage = reduce(or_, MESSAGES)


class _Envelope(msgspec.Struct, frozen=True, array_like=True):
    """The schema for decoding a Request. msgspec needs the union of all possible body types."""

    cluster_id: str
    sender: Member | None
    body: _AnyMessage


_encoder = msgspec.msgpack.Encoder()


def encode_request(request: Request) -> bytes:
    """Encode a request as msgpack.

    Raises:
        ProtocolError: the request exceeds MESSAGE_BYTES_MAX, or a value cannot be encoded.
    """
    return _encode(request, type(request.body).__name__)


def decode_request(data: bytes | memoryview) -> Request:
    """Decode and validate a request.

    Raises:
        ProtocolError: the data is not a valid request.
    """
    envelope = _decode(_Envelope, data, "request")
    return Request(envelope.cluster_id, envelope.sender, envelope.body)


def encode_reply(reply: Message) -> bytes:
    """Encode a reply as msgpack.

    Raises:
        ProtocolError: the reply exceeds MESSAGE_BYTES_MAX, or a value cannot be encoded.
    """
    return _encode(reply, type(reply).__name__)


def decode_reply(data: bytes | memoryview) -> Message:
    """Decode and validate a reply.

    Raises:
        ProtocolError: the data is not a valid message.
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
"""A function that blocks until a request should be handled. It implements long polling."""


def answer(
    handler: Handler,
    data: bytes | memoryview,
    caller: Caller,
    wait: AwaitRequest = lambda request: None,
) -> bytes:
    """Decode and authorize a request, call ``wait`` and the handler, and return the encoded reply.

    Only exceptions from ``wait`` propagate. All other errors are logged, and produce a Rejected
    reply. For an internal error, the reply has no details, and the traceback is in this node's log.
    """
    try:
        request = decode_request(data)
    except ProtocolError as error:
        log.info("refused a request: %s", error)
        return encode_reply(Rejected(f"the request is invalid: {error}"))
    name = type(request.body).__name__
    if (reason := explain_denial(caller, request)) is not None:
        log.warning("refused a %s: %s", name, reason)
        return encode_reply(Rejected(reason))
    wait(request)
    try:
        return encode_reply(handler(with_caller_name(request, caller)))
    except ProtocolError as error:
        log.error("no reply to a %s from %s: %s", name, request.sender or "a client", error)
    except Exception:
        # A bug in a handler must be logged, and reported to the peer.
        log.exception("answering a %s from %s failed", name, request.sender or "a client")
    return encode_reply(_internal_error(name))


def get_pending_long_poll(to_hold: ToHold | None, request: Request) -> Hold | None:
    """Return the node's Hold for a long poll, or None if the request should be handled now."""
    try:
        return None if to_hold is None else to_hold(request)
    except Exception:
        # Handle the request anyway, without waiting.
        log.exception("waiting for a %s failed", type(request.body).__name__)
        return None


def _internal_error(name: str) -> Message:
    return Rejected(f"internal error while answering a {name}; see the log of that node")
