"""Finds the stored answers for the items of a loop, in its script.

Keys and digests are those of a pipeline's step with the same function, so each finds the answers
of the other (``execution/calls/earlier_calls.py``).
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from map_reduce.cache.answers.reader import AnswerReader
from map_reduce.calls import CallPolicy
from map_reduce.client.cache.calls import describe_loop
from map_reduce.client.cache.evictions import EvictionWatch
from map_reduce.client.cache.lookup import CacheLookup
from map_reduce.counters import Origin
from map_reduce.execution.calls.outcomes import digest_origin
from map_reduce.execution.calls.stored_answers import AnswerLookup, FoundAnswer, Question
from map_reduce.execution.calls.used_answers import UsedAnswers
from map_reduce.execution.loops.function import LoopFunction, place_of_item
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.job import Job
from map_reduce.messages.answers import AnswerKey
from map_reduce.messages.base import ObjectTokens
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import unpickle
from map_reduce.util.user_warnings import warn


class LoopCache:
    """The cache, as one loop sees it. It warns at once if stored answers go unused.

    Attributes:
        key: the key under which nodes store the new answers.
        evictions: warns if the cache drops answers during the loop.

    Raises:
        ConfigError: the session has no cache, or a declared dependency is missing.
    """

    def __init__(self, session: Session, job: Job, loop: LoopFunction, policy: CallPolicy) -> None:
        store, run_id = session.cache, os.urandom(32).hex()
        lookup = CacheLookup(store, job.name, job.options)
        calls = describe_loop(loop, policy.version, lookup)
        self.evictions = EvictionWatch(store)
        lookup.note_run(lookup.look_up([]), run_id, [calls.code])
        calls.warn_if_starting_over(store, job.name)
        calls.note_run(store, job.name, run_id)
        self.key = calls.key
        self._loop = loop
        self._has_version = policy.version is not None
        self._function_tokens = calls.fingerprint.tokens
        self._used = None if policy.dedupe else UsedAnswers()
        self._digester = ItemDigester(with_code=not self._has_version, in_script=True)
        self._reader = AnswerReader(store, calls.key)
        self._answers = AnswerLookup(
            self._reader.find, self._digester, self._function_tokens, unpickle
        )

    @property
    def tokens(self) -> ObjectTokens:
        """Those of the function and of all items so far."""
        return tuple(sorted({*self._function_tokens, *self._digester.tokens}))

    def ask(self, item: Any, number: int, place: str = "") -> Question:
        """Return the question for an item. ``place`` decides its random numbers, if its number
        does not."""
        values = [item]
        if (seeder := self._loop.seeder) is not None:
            has_job_seed = self._has_version
            values.append(
                seeder.seed if has_job_seed else seeder.name_call(place or place_of_item(number))
            )
        key = AnswerKey(self._digester.digest(values), digest_origin(Origin("", number)))
        return Question(key, values)

    def digest_again(self, question: Question) -> bytes:
        """Return the digest of a question's item as it is now."""
        return self._digester.digest(question.values)

    def look_up(self, questions: Sequence[Question]) -> list[FoundAnswer | None]:
        """Return the answers to the first questions, or to all of them."""
        found = self._answers.look_up(questions)
        if self._used is not None:
            ids = [answer.stored.id for answer in found if answer is not None]
            for subject, text in self._used.add(self._loop.label.text, ids):
                self._used = None
                warn(text, subject=subject)
        return found

    def close(self) -> None:
        self._reader.close()
