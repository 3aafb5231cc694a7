"""Finds the stored answers for the items of a lane whose digests only a worker can compute.

Answers are stored under the digest of an item's copy in a worker. Unless the item is built-in data,
the script cannot know that digest, and sends one of its own. The lane stores a *link* from the
script's digest to its own, so the script finds the answer by itself in later runs.
"""

from __future__ import annotations

import logging
import os
import pickle
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from map_reduce.execution.calls.journal import JournalRow, make_answer_id
from map_reduce.execution.calls.lookup_channel import AnswerChannel
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.loops.call_results import FedItem
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.progress import ProgressTracker
from map_reduce.execution.shuffle.serialization import dumps
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.call_cache import AnswerKey, is_script_digest
from map_reduce.messages.call_streams import FeedLane
from map_reduce.pickling import markers

if TYPE_CHECKING:
    from map_reduce.fingerprints.items import ItemDigester

log = logging.getLogger(__name__)


def read_item(fed: FedItem, loop: LoopFunction) -> Any:
    """Return an item for its call. If its digest matters, it gets the form that it has in the call
    stage of a pipeline, where iterators and dict views have become lists.

    Raises:
        InputUnreadableError: it does not unpickle.
    """
    item = fed.read().values[0]
    if not (loop.dedupes or is_script_digest(fed.item.digest)):
        return item
    try:
        return pickle.loads(dumps(item))
    except MemoryError:
        raise
    except Exception as error:  # noqa: BLE001  user classes can raise anything
        log.info("item %d keeps the form in which it has arrived: %r", fed.number, error)
        return fed.read().values[0]


class LinkedCall(RecordCall):
    """The call for an item of a lane. With a ``script_digest``, its answer gets a link."""

    script_digest = b""

    def to_rows(self) -> list[JournalRow]:
        rows = super().to_rows()
        if not (self.script_digest and (rows or self.is_cached)):
            return rows
        # Any origin can follow the link, since the answer itself says whether it needs its own.
        identity = self.number, self.script_digest, self.origin_digest, False
        link = JournalRow(*identity, False, self.digest, {}, [], make_answer_id(os.urandom(16)))
        return [link, *rows]


class CallLinker:
    """Digests the items of one lane, and asks the node for their answers.

    Args:
        has_answers: whether the cache had any when the loop began.
    """

    def __init__(self, loop: LoopFunction, tracker: ProgressTracker, *, has_answers: bool) -> None:
        if loop.marker_tokens is None:
            loop.marker_tokens = frozenset(markers.TOKENS.values())
        self._known_markers = loop.marker_tokens
        self._loop = loop
        self._has_answers = has_answers
        self._channel = AnswerChannel(tracker)
        self._tokens: ObjectTokens = ()
        self._digester: ItemDigester | None = None

    def link(self, feed: FeedLane, calls: Sequence[LinkedCall]) -> None:
        """Give the calls of a feed this worker's digests, and their stored answers.

        Raises:
            OSError: the node cannot read the cache.
        """
        if feed.tokens is not None:
            self._tokens = feed.tokens
        if not (calls := [call for call in calls if is_script_digest(call.digest)]):
            return
        digester = self._digester = self._digester or self._make_digester()
        missing = {}
        for call in calls:
            values = self._loop.list_key_values(call.number, call.item)
            call.script_digest, call.digest = call.digest, digester.digest(values)
            if self._has_answers and not call.is_restored:
                missing[call] = values
        with suppress(EOFError):  # the lane has ended, so the items go to another one
            self._look_up([(call, call.digest, values) for call, values in missing.items()])
            # Release 0.5.0 has sent the script's global instances before they became markers.
            self._look_up(
                [
                    (call, digest, ())
                    for call, values in missing.items()
                    if not call.is_cached
                    and (digest := digester.digest_unregistered(values, self._known_markers))
                ]
            )

    def close(self) -> None:
        """End the wait for the node, from another thread."""
        self._channel.close()

    def _make_digester(self) -> ItemDigester:
        from map_reduce.fingerprints.items import ItemDigester  # late: few loops need it

        return ItemDigester(with_code=not self._loop.has_version)

    def _look_up(self, wanted: list[tuple[LinkedCall, bytes, Sequence[Any]]]) -> None:
        """Give each call the answer under a digest, which was made of these values."""
        from map_reduce.execution.calls import cached_results  # late: as above

        # Its own digester keeps the tokens of this process from competing with the script's.
        find = self._channel.find
        digester = self._make_digester()
        lookup = cached_results.AnswerLookup(
            find, digester, self._tokens, pickle.loads, self._digester
        )
        questions = [
            cached_results.Question(AnswerKey(digest, call.origin_digest), values)
            for call, digest, values in wanted
        ]
        while questions:
            answers = lookup.look_up(questions)
            for (call, _, _), found in zip(wanted, answers, strict=False):
                if found is not None:
                    call.take_answer(found)
                    call.digest = found.digest  # which can be that of another form of the item
            del wanted[: len(answers)], questions[: len(answers)]
