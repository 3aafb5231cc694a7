"""The base classes of all messages, and their decoders.

There is one msgspec decoder for each type. It is created when it is first needed, because msgspec
then analyses the type and all types in it, which takes time. If two threads do this with the same
type at the same time, the interpreter crashes. So decoders are created in one thread at a time, and
no other module of this package creates decoders for types, or decodes with ``type=``.

Modules that define messages have no ``from __future__ import annotations``. Otherwise msgspec would
compile each annotation when it makes a decoder, which takes ten times as long.
"""

import threading
from collections.abc import Callable
from typing import Annotated, Any, TypeVar

import msgspec

NOT_DECODABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""Errors of msgspec for bytes that are no valid value: for text that is not UTF-8 and for deeply
nested arrays, it raises errors of Python."""

AMOUNT_MAX = 1 << 41
"""Limit for the bytes or records in one block, split or attempt. The sum over all that a
specification can name is less than 2^63, the limit of an int in a message."""

Priority = Annotated[float, msgspec.Meta(ge=0.01, le=100.0)]
"""A weight: a job's share of the slots relative to other jobs."""

SECONDS_MAX = 366 * 86400.0
"""The longest time in a message. As a time limit, it stands for none."""

Seconds = Annotated[float, msgspec.Meta(ge=0.0, le=SECONDS_MAX)]
MebiBytes = Annotated[int, msgspec.Meta(ge=0, le=1 << 20)]
ObjectTokens = tuple[tuple[str, str], ...]
"""The classes and markers of a script, which pickles refer to by tokens that differ from run to
run: for each, a name that is the same in every run, and its token in this run."""

Count = Annotated[int, msgspec.Meta(ge=0, le=AMOUNT_MAX)]
"""A number of bytes or records, or a position among them."""

Bytes20 = bytes  # an identifier, big-endian: msgpack has no 160-bit integers

T = TypeVar("T")


class Message(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Base of all messages. Each is of one of the next three kinds. Texts for people show a message
    as its name."""

    def __str__(self) -> str:
        return type(self).__name__


class ClientRequest(Message, frozen=True):
    """A request that clients and nodes can send (``dht/transport/roles.py``)."""


class NodeRequest(Message, frozen=True):
    """A request that only nodes can send."""


class Response(Message, frozen=True):
    """A reply, which is never a request."""


class Done(Response, frozen=True):
    """The request was carried out; there is no result."""


class Busy(Response, frozen=True):
    """The node is alive, but a change must finish first. Ask again."""


class No(Response, frozen=True):
    """The request was understood and refused; ``reason`` is a sentence for people."""

    reason: str

    def __str__(self) -> str:
        return self.reason


class WrongCluster(Response, frozen=True):
    """The request named another cluster than this node's."""

    cluster_id: str


def identifier_bytes(identifier: int) -> Bytes20:
    return identifier.to_bytes(20, "big")


_creation_lock = threading.Lock()
_msgpack_decoders: dict[Any, msgspec.msgpack.Decoder[Any]] = {}
_json_decoders: dict[Any, msgspec.json.Decoder[Any]] = {}


def msgpack_decoder(
    kind: type[T], dec_hook: Callable[[type, Any], Any] | None = None
) -> msgspec.msgpack.Decoder[T]:
    """The decoder for values of this type; every call for a type must pass the same hook."""
    decoder = _msgpack_decoders.get(kind)
    if decoder is None:
        with _creation_lock:
            decoder = _msgpack_decoders.get(kind) or msgspec.msgpack.Decoder(
                kind, dec_hook=dec_hook
            )
            _msgpack_decoders[kind] = decoder
    return decoder


def json_decoder(kind: type[T]) -> msgspec.json.Decoder[T]:
    """The JSON decoder for values of this type."""
    decoder = _json_decoders.get(kind)
    if decoder is None:
        with _creation_lock:
            decoder = _json_decoders[kind] = _json_decoders.get(kind) or msgspec.json.Decoder(kind)
    return decoder
