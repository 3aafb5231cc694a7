"""Finds the stored answers for the items of a lane whose digests only a worker can compute.

Answers are stored under the digest of an item's copy in a worker. Unless the item is built-in data,
the script cannot know that digest, and sends one of its own. The lane stores a *link* from the
script's digest to its own, so the script finds the answer by itself in later runs.
"""

from __future__ import annotations

import os
import pickle
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from map_reduce.execution.calls.answer_channel import AnswerChannel
from map_reduce.execution.calls.journal import JournalRow, make_answer_id
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.progress import ProgressTracker
from map_reduce.messages.answers import AnswerKey, is_script_digest
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.lanes import FeedLane

if TYPE_CHECKING:
    from map_reduce.execution.calls.stored_answers import AnswerLookup
    from map_reduce.fingerprints.items import ItemDigester


class LaneCall(RecordCall):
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
        self._loop = loop
        self._has_answers = has_answers
        self._channel = AnswerChannel(tracker)
        self._tokens: ObjectTokens = ()
        self._digester: ItemDigester | None = None

    def link(self, feed: FeedLane, calls: Sequence[LaneCall]) -> None:
        """Give the calls of a feed this worker's digests, and their stored answers.

        Raises:
            OSError: the node cannot read the cache.
        """
        if feed.tokens is not None:
            self._tokens = feed.tokens
        if not (calls := [call for call in calls if is_script_digest(call.digest)]):
            return
        from map_reduce.execution.calls.stored_answers import Question  # late: few loops need it

        self._digester = self._digester or self._make_digester()
        missing, questions = [], []
        for call in calls:
            values = self._loop.list_key_values(call.number, call.item)
            call.script_digest, call.digest = call.digest, self._digester.digest(values)
            if self._has_answers and not call.is_restored:
                missing.append(call)
                questions.append(Question(AnswerKey(call.digest, call.origin_digest), values))
        lookup = self._make_lookup()
        with suppress(EOFError):  # the lane has ended, so the items go to another one
            while questions:
                answers = lookup.look_up(questions)
                for call, found in zip(missing, answers, strict=False):
                    if found is not None:
                        call.take_answer(found)
                        call.digest = found.digest  # which can be that of another form of the item
                del missing[: len(answers)], questions[: len(answers)]

    def close(self) -> None:
        """End the wait for the node, from another thread."""
        self._channel.close()

    def _make_digester(self) -> ItemDigester:
        from map_reduce.fingerprints.items import ItemDigester  # late: as above

        return ItemDigester(with_code=not self._loop.has_version)

    def _make_lookup(self) -> AnswerLookup:
        from map_reduce.execution.calls.stored_answers import AnswerLookup  # late: as above

        # Its own digester keeps the tokens of this process from competing with the script's.
        return AnswerLookup(self._channel.find, self._make_digester(), self._tokens, pickle.loads)
