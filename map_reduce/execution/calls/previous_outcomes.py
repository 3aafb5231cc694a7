"""Finds the outcomes that earlier attempts and earlier runs have had for records."""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

from map_reduce.counters import Origin
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.cached_results import AnswerLookup, FoundAnswer, Question
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.journal import JournalIndex
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.call_cache import AnswerKey, FindAnswers

QUESTIONS_MAX = 2048
"""The number of items in one lookup."""


class _RecordSearch(NamedTuple):
    """The search for the outcome of a record.

    Attributes:
        values: those from which its digest was made.
        occurrences: counts the equal items from its origin, by their digests.
        missing: the record, or the items of its batch, if no earlier attempt has their outcomes.
        by_item: whether the items of its batch are looked up singly.
    """

    call: RecordCall
    values: list[Any]
    occurrences: dict[bytes, int]
    missing: list[RecordCall]
    by_item: bool


class EarlierCalls:
    """The journals and the stored answers that one attempt can use.

    A record is known by its content, the code of its classes, and the seed of its call, which
    depends on its place. Under a version, only its content and the seed of the job count.

    Args:
        journals: those of earlier attempts at its split.
        find: finds the answers of earlier runs; None if the cache has none.
        tokens: those of the job, which include those of its items.
        has_cache: whether the job has one, so that its records need digests.
        digester: the stage's digester, if the code of the items' classes counts.
    """

    def __init__(
        self,
        managed: ManagedFunction,
        journals: JournalIndex | None,
        find: FindAnswers | None,
        tokens: ObjectTokens,
        *,
        has_cache: bool,
        digester: ItemDigester | None = None,
    ) -> None:
        self._has_version = managed.has_version
        self._job_seed = None if managed.seeder is None else managed.seeder.seed
        self._journals = journals
        self._has_cache = has_cache
        self._digester = digester or ItemDigester(with_code=not managed.has_version)
        self._lookup: AnswerLookup | None = None
        if find is not None:
            # Its own digester keeps the tokens of this process from competing with the job's.
            own = ItemDigester(with_code=not managed.has_version)
            # Releases up to 0.7.0 stored answers under the state that each attempt started with.
            fallback = ItemDigester(with_code=True) if digester else None
            self._lookup = AnswerLookup(find, own, tokens, pickle.loads, self._digester, fallback)
        self._origin: Origin | None = None
        self._occurrences: dict[bytes, int] = {}  # of equal records from that origin

    def restore(self, calls: deque[RecordCall]) -> Iterator[RecordCall]:
        """Take the attempt's next records out of ``calls``, and yield each with its earlier outcome
        if it has one. Answers are fetched on the way, so they need not fit in memory together."""
        questions: list[Question] = []
        searches = deque(self._search_journals(call, questions) for call in calls)
        calls.clear()
        answers = self._look_up(questions)
        while searches:
            search = searches.popleft()
            for missing in search.missing:
                if (found := next(answers, None)) is not None:
                    missing.take_answer(found)
            if search.by_item:
                self._complete_batch(search)
            yield search.call

    def _search_journals(self, call: RecordCall, questions: list[Question]) -> _RecordSearch:
        """Take what earlier attempts have for a record, and add the questions for the rest."""
        seed = self._job_seed if self._has_version else call.seed
        values = [call.item, seed] if call.seed else [call.item]
        if self._has_cache:
            call.digest = self._digester.digest(values)
        if self._origin != call.origin:
            self._origin = call.origin
            self._occurrences = {}
        row = self._journals and self._journals.find_by_number(call.number)
        if self._has_cache and isinstance(call, BatchCall) and not (row and row.has_failed):
            missing = self._search_journals_by_item(call, questions)
            return _RecordSearch(call, values, self._occurrences, missing, True)
        occurrence = _count(self._occurrences, call.digest)
        if (row and call.restore(row)) or self._lookup is None:
            return _RecordSearch(call, values, self._occurrences, [], False)
        questions.append(Question(AnswerKey(call.digest, call.origin_digest, occurrence), values))
        return _RecordSearch(call, values, self._occurrences, [call], False)

    def _search_journals_by_item(
        self, call: BatchCall, questions: list[Question]
    ) -> list[RecordCall]:
        """Do the same for each item of a batch. Returns those that still have no outcome."""
        missing = []
        origin = call.origin_digest
        for part in call.parts:
            values = ["item of a batch", part.item, self._job_seed]
            part.digest = self._digester.digest(values)
            key = AnswerKey(part.digest, origin, _count(self._occurrences, part.digest))
            row = self._journals and self._journals.find_item(key)
            if row and part.restore(row):
                call.printed += part.printed
            else:
                missing.append(part)
                questions.append(Question(key, values))
        return missing

    def _complete_batch(self, search: _RecordSearch) -> None:
        """Leave only the missing items in a batch, unless a run without ``per_item`` has stored
        an answer for all of it."""
        call = search.call
        assert isinstance(call, BatchCall)
        missing = [part for part in search.missing if not part.is_restored]
        if missing:
            occurrence = _count(search.occurrences, call.digest)
            key = AnswerKey(call.digest, call.origin_digest, occurrence)
            if (found := next(self._look_up([Question(key, search.values)]), None)) is not None:
                whole = RecordCall(call.number, call.origin, call.item, call.digest)
                whole.take_answer(found)
                call.is_restored = call.split_result(whole)
                call.size_bytes += whole.size_bytes
        call.size_bytes += sum(part.size_bytes for part in call.parts if part.is_restored)
        call.is_restored = call.is_restored or call.ask_for(missing)

    def _look_up(self, questions: list[Question]) -> Iterator[FoundAnswer | None]:
        """Yield the answer to each question; nothing at all if the cache has no answers."""
        first = 0
        while self._lookup is not None and first < len(questions):
            answers = self._lookup.look_up(questions[first : first + QUESTIONS_MAX])
            first += len(answers)
            yield from answers


def _count(occurrences: dict[bytes, int], digest: bytes) -> int:
    """Count an item, and return how many equal ones have come before it."""
    before = occurrences.get(digest, 0)
    occurrences[digest] = before + 1
    return before
