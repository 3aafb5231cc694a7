"""Looks up the outcomes of calls from earlier attempts and earlier runs."""

from __future__ import annotations

import pickle
from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from map_reduce.counters import Origin
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.cached_results import CacheQuery, CallResultLookup, FoundCallResult
from map_reduce.execution.calls.changed_files import FileCheck
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.journal import JournalIndex
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.call_cache import CallResultKey, FindCallResults

QUERIES_MAX = 2048
"""Maximum number of items in one cache lookup."""


class _RecordSearch(NamedTuple):
    """The state of the lookup for one record's outcome.

    Attributes:
        values: the values from which the record's digest was computed.
        occurrences: the number of equal items with the record's origin, by digest.
        missing: the record, or the items of its batch, for which no earlier attempt has an outcome.
        by_item: whether the items of the batch are looked up individually.
    """

    call: RecordCall
    values: list[Any]
    occurrences: dict[bytes, int]
    missing: list[RecordCall]
    by_item: bool


class CallOutcomeRestorer:
    """Restores call outcomes from the journals of earlier attempts and from the cache.

    A record is identified by its content, the code of its classes, and its call's seed, which
    depends on the record's seed path. If the step has a version, only the content and the job's
    seed count.

    Args:
        journals: the journals of earlier attempts at the same split.
        find: looks up the results of earlier runs. None if the cache contains no results.
        tokens: the job's object tokens. They do not cover items that come from another job.
        has_cache: whether the job has a cache, in which case its records need digests.
        digester: the stage's digester, if digests include the code of the items' classes.
        has_old_results: as in ``CallResultLookup``.
        files: checks the files of the cached results.
    """

    def __init__(
        self,
        managed: ManagedFunction,
        journals: JournalIndex | None,
        find: FindCallResults | None,
        tokens: ObjectTokens,
        *,
        has_cache: bool,
        digester: ItemDigester | None = None,
        has_old_results: Callable[[], bool] = bool,
        files: FileCheck | None = None,
    ) -> None:
        self._has_version = managed.has_version
        self._job_seed = None if managed.seeder is None else managed.seeder.seed
        self._journals = journals
        self._has_cache = has_cache
        self._tokens = tokens
        self._digester = digester or ItemDigester(
            with_code=not managed.has_version, with_all_tokens=True
        )
        self._lookup: CallResultLookup | None = None
        if find is not None:
            # Use a separate digester, so that this process's tokens do not conflict with the job's.
            own = ItemDigester(with_code=not managed.has_version)
            self._lookup = CallResultLookup(
                find,
                own,
                tokens,
                pickle.loads,
                self._digester,
                has_old_results=has_old_results,
                files=files,
            )
        self._origin: Origin | None = None
        # Maps each digest to the number of records with that digest from the current origin.
        self._occurrences: dict[bytes, int] = {}

    def list_tokens(self) -> ObjectTokens:
        """Return the tokens to store with new results: the job's, and those of the items so far.

        An ambiguous name is omitted, because it is useless, and each item can have its own class.
        """
        of_items = self._digester.tokens.difference(self._tokens)
        counts = Counter(name for name, _ in (*self._tokens, *of_items))
        return *self._tokens, *sorted(entry for entry in of_items if counts[entry[0]] == 1)

    def restore(self, calls: deque[RecordCall]) -> Iterator[RecordCall]:
        """Remove all records from ``calls``, and yield each with its earlier outcome, if any.

        The records are digested immediately. Cached results are fetched lazily, so they do not all
        have to fit in memory at the same time.
        """
        questions: list[CacheQuery] = []
        searches = deque(self._search_journals(call, questions) for call in calls)
        calls.clear()
        self._digester.warn_if_unknown()
        return self._apply_cached_results(searches, self._look_up(questions))

    def _apply_cached_results(
        self, searches: deque[_RecordSearch], results: Iterator[FoundCallResult | None]
    ) -> Iterator[RecordCall]:
        while searches:
            search = searches.popleft()
            for missing in search.missing:
                if (found := next(results, None)) is not None and search.call.can_use(found):
                    missing.set_cached_result(found)
            if search.by_item:
                self._complete_batch(search)
            yield search.call

    def _search_journals(self, call: RecordCall, questions: list[CacheQuery]) -> _RecordSearch:
        """Restore a record's outcome from the journals, or else add its cache queries."""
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
            return _RecordSearch(call, values, self._occurrences, missing, by_item=True)
        occurrence = _count_occurrence(self._occurrences, call.digest)
        if (row and call.restore(row)) or self._lookup is None:
            return _RecordSearch(call, values, self._occurrences, [], by_item=False)
        questions.append(
            CacheQuery(CallResultKey(call.digest, call.origin_digest, occurrence), values)
        )
        return _RecordSearch(call, values, self._occurrences, [call], by_item=False)

    def _search_journals_by_item(
        self, call: BatchCall, questions: list[CacheQuery]
    ) -> list[RecordCall]:
        """Search the journals for each item of a batch, and return the items that are not found."""
        missing = []
        origin = call.origin_digest
        for part in call.parts:
            values = ["item of a batch", part.item, self._job_seed]
            part.digest = self._digester.digest(values)
            key = CallResultKey(
                part.digest, origin, _count_occurrence(self._occurrences, part.digest)
            )
            row = self._journals and self._journals.find_item(key)
            if row and part.restore(row):
                call.printed += part.printed
            else:
                missing.append(part)
                questions.append(CacheQuery(key, values))
        return missing

    def _complete_batch(self, search: _RecordSearch) -> None:
        """Restrict a batch's call to its missing items.

        No call is needed if a run without ``per_item`` has cached a result for the whole batch.
        """
        call = search.call
        assert isinstance(call, BatchCall)
        missing = [part for part in search.missing if not part.is_restored]
        if missing:
            occurrence = _count_occurrence(search.occurrences, call.digest)
            key = CallResultKey(call.digest, call.origin_digest, occurrence)
            found = next(self._look_up([CacheQuery(key, search.values)]), None)
            if found is not None and call.can_use(found):
                whole = RecordCall(call.number, call.origin, call.item, call.digest)
                whole.set_cached_result(found)
                call.is_restored = call.split_result(whole)
                call.size_bytes += whole.size_bytes
        call.size_bytes += sum(part.size_bytes for part in call.parts if part.is_restored)
        call.is_restored = call.is_restored or call.restrict_to(missing)

    def _look_up(self, questions: list[CacheQuery]) -> Iterator[FoundCallResult | None]:
        """Yield the cached result or None for each query. Yield nothing if the cache is empty."""
        first = 0
        while self._lookup is not None and first < len(questions):
            results = self._lookup.look_up(questions[first : first + QUERIES_MAX])
            first += len(results)
            yield from results


def _count_occurrence(occurrences: dict[bytes, int], digest: bytes) -> int:
    """Count an occurrence of ``digest``, and return the number of its earlier occurrences."""
    before = occurrences.get(digest, 0)
    occurrences[digest] = before + 1
    return before
