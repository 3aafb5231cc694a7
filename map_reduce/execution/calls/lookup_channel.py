"""Sends a worker's lookups of cached call results to its node, and carries the replies back.

Requests and replies are encoded here, and a reply is sent in chunks. So the thread that supervises
the worker only copies bytes, and a result can be larger than a frame.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

import msgspec
from msgspec.structs import replace

from map_reduce.errors import MapReduceError
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages.base import ObjectTokens, msgpack_decoder
from map_reduce.messages.call_cache import CachedCallResult, CallResultKey, FindCallResults

log = logging.getLogger(__name__)

PART_BYTES_MAX = 4 << 20


class _Reply(msgspec.Struct, frozen=True, array_like=True):
    """The reply to a lookup. Results often share tokens, so they hold indexes into ``tokens``."""

    answers: list[tuple[CachedCallResult, int] | None]
    tokens: list[ObjectTokens]
    error: str = ""
    has_old_results: bool = False


def build_reply(
    find: FindCallResults, request: bytes, has_old_results: Callable[[], bool] = bool
) -> list[bytes]:
    """Handle a worker's lookup request, and return the reply in chunks. The last chunk is empty."""
    try:
        keys = msgpack_decoder(list[CallResultKey]).decode(request)
        reply = _deduplicate_tokens(find(keys))
        data = msgspec.msgpack.encode(replace(reply, has_old_results=has_old_results()))
    except Exception as error:
        # The worker is blocked until it gets a reply, so report every error to it.
        if not isinstance(error, MapReduceError | OSError):
            log.exception("stored results could not be read")
        data = msgspec.msgpack.encode(_Reply([], [], ascii(error)))
    return [*(data[at : at + PART_BYTES_MAX] for at in range(0, len(data), PART_BYTES_MAX)), b""]


def _deduplicate_tokens(answers: list[CachedCallResult | None]) -> _Reply:
    indexes: dict[ObjectTokens, int] = {}
    shared: list[tuple[CachedCallResult, int] | None] = [None] * len(answers)
    for position, one in enumerate(answers):
        if one is not None:
            shared[position] = replace(one, tokens=()), indexes.setdefault(one.tokens, len(indexes))
    return _Reply(shared, list(indexes))


class LookupChannel:
    """The worker's end of an attempt's lookup channel. Calls of :meth:`find` must not overlap.

    Args:
        wrap: turns the encoded keys into the request, if the attempt has several functions.
    """

    def __init__(self, tracker: ProgressTracker, wrap: Callable[[bytes], bytes] = bytes) -> None:
        self._wrap = wrap
        self._tracker = tracker
        self._is_closed = False
        self._has_old_results = False

    def find(self, keys: Sequence[CallResultKey]) -> list[CachedCallResult | None]:
        """Request cached results from the node, and wait for its reply. See ``FindCallResults``.

        Raises:
            OSError: the node cannot read the cache.
            EOFError: the channel is closed.
        """
        self._tracker.request_cached_results(self._wrap(msgspec.msgpack.encode(keys)))
        parts = []
        while not self._is_closed and (part := self._tracker.reply_parts.get()):
            parts.append(part)
        if self._is_closed:
            raise EOFError("the attempt has ended")
        reply = msgpack_decoder(_Reply).decode(b"".join(parts))
        if reply.error:
            raise OSError(f"the node cannot read the results in the cache: {reply.error}")
        self._has_old_results = reply.has_old_results
        return [one and replace(one[0], tokens=reply.tokens[one[1]]) for one in reply.answers]

    def has_old_results(self) -> bool:
        """Return ``CallResultReader.has_old_results``, as of the node's last reply."""
        return self._has_old_results

    def close(self) -> None:
        """Close the channel, and wake any other thread that is waiting for a reply."""
        self._is_closed = True
        self._tracker.reply_parts.put(b"")
