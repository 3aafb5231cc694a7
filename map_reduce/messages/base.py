"""Defines the base classes of all messages, and caches their decoders.

There is one msgspec decoder per type. It is created on first use, because msgspec then analyses the
type and all nested types, which is slow. If two threads do this for the same type concurrently, the
interpreter crashes. Decoders are therefore created under a lock, and no other module of the library
creates typed decoders or decodes with ``type=``.

Modules that define messages do not use ``from __future__ import annotations``. With it, msgspec
would compile each annotation when it creates a decoder, which takes ten times as long.
"""

import threading
from collections.abc import Callable
from typing import Annotated, Any, TypeVar

import msgspec

NOT_DECODABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""Exceptions that msgspec can raise when it decodes invalid data.

For invalid UTF-8 and for deeply nested arrays, it raises Python's built-in exceptions.
"""

AMOUNT_MAX = 1 << 41
"""Maximum number of bytes or records in one block, split or attempt.

It keeps the sum over a whole specification below 2^63, the limit of an int in a message.
"""

Priority = Annotated[float, msgspec.Meta(ge=0.01, le=100.0)]
"""A job's weight, which determines its share of the slots relative to other jobs."""

SECONDS_MAX = 366 * 86400.0
"""Maximum duration in a message. As a timeout, this value means "no timeout"."""

Seconds = Annotated[float, msgspec.Meta(ge=0.0, le=SECONDS_MAX)]
MebiBytes = Annotated[int, msgspec.Meta(ge=0, le=1 << 20)]
ObjectTokens = tuple[tuple[str, str], ...]
"""Pairs of (stable name, token) for the classes and marker objects of a script.

Pickles refer to these objects by tokens that differ between runs, whereas the name is the same in
every run.
"""

Count = Annotated[int, msgspec.Meta(ge=0, le=AMOUNT_MAX)]
"""A number of bytes or records, or an offset in bytes or records."""

Bytes20 = bytes
"""A ring identifier as 20 big-endian bytes, because msgpack has no 160-bit integers."""

T = TypeVar("T")


class Message(msgspec.Struct, frozen=True, tag=True, array_like=True):
    """Base class of all messages.

    Every message is a :class:`ClientRequest`, a :class:`NodeRequest` or a :class:`Response`.
    ``str()`` returns only the class name, which is what logs and error messages show.
    """

    def __str__(self) -> str:
        return type(self).__name__


class ClientRequest(Message, frozen=True):
    """A request that both clients and nodes may send (``dht/transport/roles.py``)."""


class NodeRequest(Message, frozen=True):
    """A request that only nodes may send."""


class Response(Message, frozen=True):
    """Base class of the responses to requests."""


class Done(Response, frozen=True):
    """Response: the request succeeded, and has no result."""


class Busy(Response, frozen=True):
    """Response: the node is alive but cannot handle the request yet. The sender should retry."""


class Rejected(Response, frozen=True, tag="No"):
    """Response: the request was understood but rejected. ``reason`` is human-readable."""

    reason: str

    def __str__(self) -> str:
        return self.reason


class WrongCluster(Response, frozen=True):
    """Response: the request was addressed to a different cluster than this node's."""

    cluster_id: str


def identifier_bytes(identifier: int) -> Bytes20:
    return identifier.to_bytes(20, "big")


_creation_lock = threading.Lock()
_msgpack_decoders: dict[Any, msgspec.msgpack.Decoder[Any]] = {}
_json_decoders: dict[Any, msgspec.json.Decoder[Any]] = {}


def msgpack_decoder(
    kind: type[T], dec_hook: Callable[[type, Any], Any] | None = None
) -> msgspec.msgpack.Decoder[T]:
    """Return the cached msgpack decoder for a type. Always pass the same hook for a type."""
    decoder = _msgpack_decoders.get(kind)
    if decoder is None:
        with _creation_lock:
            decoder = _msgpack_decoders.get(kind) or msgspec.msgpack.Decoder(
                kind, dec_hook=dec_hook
            )
            _msgpack_decoders[kind] = decoder
    return decoder


def json_decoder(kind: type[T]) -> msgspec.json.Decoder[T]:
    """Return the cached JSON decoder for a type."""
    decoder = _json_decoders.get(kind)
    if decoder is None:
        with _creation_lock:
            decoder = _json_decoders[kind] = _json_decoders.get(kind) or msgspec.json.Decoder(kind)
    return decoder
