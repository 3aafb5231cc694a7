"""Turn messages into bytes and back, check who may send them, and answer them.

**Roles.** Before a node decodes any bytes of a caller, the caller has proved that it belongs to the
cluster, and its role. A **client** submits jobs and reads their results; its functions run in
worker processes. A **node** is a member of the ring: it keeps blocks and records, runs attempts,
and other nodes trust its reports.

The base of each message says which role may send it (``messages/base.py``).

**Messages** are encoded as msgpack, and checked against the types of ``messages``. A request is the
array ``[cluster_id, sender, body]``; a body or a reply is the array ``[name of its type,
fields...]``. Decoding checks every type and length. Bytes that are not a message only ever raise
:class:`~map_reduce.errors.ProtocolError`. Memory is allocated only for bytes that are there, not
for sizes that they claim. Elements after the last known field of a message are ignored, so a later
version can append fields.

:func:`answer` is the way through a node: decode, check the caller's role, ask the handler, encode.
There is a reply even if the handler fails.
"""

from __future__ import annotations

import enum
import ipaddress
import logging
from collections.abc import Callable
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import msgspec

from map_reduce.errors import ProtocolError
from map_reduce.messages import (
    MESSAGES,
    BlockRef,
    CancelJob,
    CheckFunctions,
    ClientRequest,
    GetJob,
    GetTasks,
    Message,
    No,
    PutPiece,
    ReleaseJob,
    Request,
    SubmitJob,
    names,
)
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.identifiers import DIGEST_BYTES, Member
from map_reduce.transport import Handler, Hold, ToHold

log = logging.getLogger("map_reduce.transport")


class Role(enum.Enum):
    """The role of a process in a cluster. Certificates contain the values."""

    NODE = "node"
    CLIENT = "client"


WARN_DAYS = 14
"""Nodes warn this many days before a certificate expires."""


class Caller(NamedTuple):
    """The proved identity of a process that sends a request.

    ``hosts`` are the addresses and names at which it can be a node. None means any: within one
    process, or among the processes of one user on one machine.
    """

    role: Role
    name: str
    hosts: frozenset[str] | None = None

    def __str__(self) -> str:
        return f"{self.role.value} {self.name}"

    def may_be_at(self, host: str) -> bool:
        """Whether it may claim to listen at this host."""
        return self.hosts is None or plain_host(host) in self.hosts


THIS_PROCESS = Caller(Role.NODE, "in this process")


def plain_host(host: str) -> str:
    """A host in the form in which hosts are compared."""
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        return host.lower().rstrip(".")


def refusal(caller: Caller, request: Request) -> str | None:
    """Why the caller may not send this request, for people; None if it may."""
    body, sender = request.body, request.sender
    if caller.role is Role.NODE:
        if sender is not None and not caller.may_be_at(sender.address.host):
            return f"the certificate of {caller} is not for {sender.address.host}"
        return None
    if sender is not None:
        return f"{caller} is not a member of the ring"
    if not isinstance(body, ClientRequest):
        return f"only nodes can send {type(body).__name__}, and {caller} is not a node"
    if isinstance(body, PutPiece):
        return _block_refusal(body.ref)
    if isinstance(body, SubmitJob | GetJob | GetTasks | CancelJob | ReleaseJob):
        return (
            None if names.is_job_id(body.job_id) else f"{body.job_id[:80]!r} is not the id of a job"
        )
    if isinstance(body, CheckFunctions) and not names.is_check_id(body.check_id):
        return f"{body.check_id[:80]!r} is not the id of a check"
    return None


def _block_refusal(ref: BlockRef) -> str | None:
    """Why a client may not store such a block, for people; None if it may."""
    if not names.is_block(ref.name) or len(ref.digest) != DIGEST_BYTES:
        return f"{ref.name[:80]!r} is not the name of a block, or its digest is invalid"
    if names.is_made_by_workers(ref.name):
        return f"clients cannot store {ref.name!r}"
    return None


# ------------------------------------------------------------------ messages as bytes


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


Readable = TypeVar("Readable")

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
            f"a {name} of {len(data)} bytes was not sent: a message can have {MESSAGE_BYTES_MAX} "
            "bytes; larger data is sent as a block, in pieces"
        )
    return data


def _decode(kind: type[Readable], data: bytes | memoryview, noun: str) -> Readable:
    if len(data) > MESSAGE_BYTES_MAX:
        raise ProtocolError(f"a {noun} of {len(data)} bytes; it can have {MESSAGE_BYTES_MAX}")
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
    if (reason := refusal(caller, request)) is not None:
        log.warning("refused a %s: %s", name, reason)
        return encode_reply(No(reason))
    wait(request)
    try:
        return encode_reply(handler(request))
    except ProtocolError as error:
        log.error("no reply to a %s from %s: %s", name, request.sender or "a client", error)
    except Exception:  # any fault of a handler must reach the log and the peer
        log.exception("answering a %s from %s failed", name, request.sender or "a client")
    return encode_reply(_internal_error(name))


def hold_of(to_hold: ToHold | None, request: Request) -> Hold | None:
    """How long the node wants to hold the request. If it fails to say, the request is not held."""
    try:
        return None if to_hold is None else to_hold(request)
    except Exception:  # the request is answered all the same
        log.exception("waiting for a %s failed", type(request.body).__name__)
        return None


def _internal_error(name: str) -> Message:
    return No(f"internal error while answering a {name}; see the log of that node")
