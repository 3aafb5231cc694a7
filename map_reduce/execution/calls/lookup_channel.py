"""Carries a worker's lookups of stored answers to its node, and the answers back.

Requests and replies are encoded here, and a reply travels in parts. So the thread that supervises
the worker only copies bytes, and an answer can be longer than a frame.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from map_reduce.errors import MapReduceError
from map_reduce.execution.progress import ProgressTracker
from map_reduce.messages.base import ObjectTokens, msgpack_decoder
from map_reduce.messages.call_cache import AnswerKey, FindAnswers, StoredAnswer

log = logging.getLogger("map_reduce.execution.calls.answer_channel")

PART_BYTES_MAX = 4 << 20


class _Reply(msgspec.Struct, frozen=True, array_like=True):
    """Many answers have the same tokens, so each has only the index of its own in ``tokens``."""

    answers: list[tuple[StoredAnswer, int] | None]
    tokens: list[ObjectTokens]
    error: str = ""


def build_reply(find: FindAnswers, request: bytes) -> list[bytes]:
    """Answer the request of a worker. Returns the parts of the reply; the last is empty."""
    try:
        keys = msgpack_decoder(list[AnswerKey]).decode(request)
        data = msgspec.msgpack.encode(_share_tokens(find(keys)))
    except Exception as error:  # the worker waits for a reply, whatever has happened
        if not isinstance(error, MapReduceError | OSError):
            log.exception("stored answers could not be read")
        data = msgspec.msgpack.encode(_Reply([], [], ascii(error)))
    return [*(data[at : at + PART_BYTES_MAX] for at in range(0, len(data), PART_BYTES_MAX)), b""]


def _share_tokens(answers: list[StoredAnswer | None]) -> _Reply:
    indexes: dict[ObjectTokens, int] = {}
    shared: list[tuple[StoredAnswer, int] | None] = [None] * len(answers)
    for place, one in enumerate(answers):
        if one is not None:
            shared[place] = replace(one, tokens=()), indexes.setdefault(one.tokens, len(indexes))
    return _Reply(shared, list(indexes))


class AnswerChannel:
    """The worker's end, for one attempt. One thread at a time can call :meth:`find`."""

    def __init__(self, tracker: ProgressTracker) -> None:
        self._tracker = tracker
        self._is_closed = False

    def find(self, keys: Sequence[AnswerKey]) -> list[StoredAnswer | None]:
        """Ask the node and wait for its reply; see ``FindAnswers``.

        Raises:
            OSError: the node cannot read the cache.
            EOFError: the channel is closed.
        """
        self._tracker.ask_for_answers(msgspec.msgpack.encode(keys))
        parts = []
        while not self._is_closed and (part := self._tracker.reply_parts.get()):
            parts.append(part)
        if self._is_closed:
            raise EOFError("the attempt has ended")
        reply = msgpack_decoder(_Reply).decode(b"".join(parts))
        if reply.error:
            raise OSError(f"the node cannot read the answers in the cache: {reply.error}")
        return [one and replace(one[0], tokens=reply.tokens[one[1]]) for one in reply.answers]

    def close(self) -> None:
        """End the wait for a reply, from another thread."""
        self._is_closed = True
        self._tracker.reply_parts.put(b"")
