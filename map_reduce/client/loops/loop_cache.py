"""Looks up the cached results for the items of a loop, from within the script.

Results are stored under digests that the workers compute. For built-in types, the script computes
the same digests. For any other item, it computes a different digest, under which a call stream
stores a link to the result (``execution/loops/linked_calls.py``).

On a cluster, the script's files can differ from those of the nodes. So a call stream looks up any
item whose results depend on files. It also decides about all results whose files have changed.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.cache.store import EntryOwner
from map_reduce.calls import CallPolicy
from map_reduce.client.cache.call_files import check_shared_files, choose_file_rules
from map_reduce.client.cache.call_keys import describe_loop
from map_reduce.client.cache.evictions import EvictionWatch
from map_reduce.client.cache.last_run import warn_of_changed_limits
from map_reduce.client.cache.lookup import CacheLookup
from map_reduce.client.cache.old_calls import check_old_calls
from map_reduce.counters import Origin
from map_reduce.execution.calls.cached_results import CacheQuery, CallResultLookup, FoundCallResult
from map_reduce.execution.calls.changed_files import FileCheck
from map_reduce.execution.calls.outcomes import digest_origin
from map_reduce.execution.calls.shared_results import UsedResultIds
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.fingerprints.items import ItemDigester, digest_builtin_item
from map_reduce.job import Job
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.call_cache import (
    SCRIPT_PREFIX,
    UNCHECKED_DIGEST,
    CachedCallResult,
    CallResultKey,
)
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import unpickle
from map_reduce.util.user_warnings import warn

ReadItem = tuple[int, Any, int, CacheQuery | None]
"""A tuple of an item's index, the item, the index of the first equal item, and its cache query."""


class _ScriptFileCheck(FileCheck):
    """Passes on an outdated result as ``is_kept``, and leaves the decision to a worker."""

    def is_current(self, stored: CachedCallResult) -> bool:
        return not stored.files or (self.rules.is_local and super().is_current(stored))

    def resolve(self, outdated: Sequence[CachedCallResult]) -> CachedCallResult:
        return outdated[0]


class LoopCache:
    """A loop's view of the cache. The constructor warns if cached call results will go unused.

    Args:
        has_stand_in: whether the loop only looks up results, so that it uses no worker.

    Attributes:
        key: the cache key under which nodes store new call results.
        file_rules: as in ``CallLimits.files``.
        evictions: warns if the cache evicts call results while the loop runs.

    Raises:
        ConfigError: the session has no cache, a declared dependency is missing, or the cached
            results need a decision by the user.
    """

    def __init__(
        self,
        session: Session,
        job: Job,
        loop: LoopFunction,
        policy: CallPolicy,
        *,
        has_stand_in: bool = False,
    ) -> None:
        store = session.cache
        run_id = os.urandom(32).hex()
        lookup = CacheLookup(session, job.name, job.options)
        calls = describe_loop(loop, policy.version, lookup)
        check_old_calls(lookup, calls, loop.function, policy, loop.label.text, run_id)
        check_shared_files(lookup, calls.key, policy, loop.label.text)
        self.evictions = EvictionWatch(store, session)
        lookup.record_run(lookup.look_up([]), run_id, [calls.code])
        calls.warn_if_results_not_reused(store, job.name)
        calls.record_run(store, job.name, run_id)
        self.evictions.check()
        self.key = calls.key
        self._loop = loop
        owner = EntryOwner(run_id, job.name)
        self._record_columns = partial(calls.record_columns, store, owner)
        self._before_first_call: Callable[[], None] | None = partial(
            warn_of_changed_limits, store, owner, calls.feed
        )
        self._function_tokens = calls.fingerprint.tokens
        self._used = None if policy.dedupe else UsedResultIds()
        self._digester = ItemDigester(with_code=not loop.has_version, with_all_tokens=True)
        self.file_rules = choose_file_rules(lookup, policy)
        check = FileCheck if has_stand_in else _ScriptFileCheck
        self._has_stand_in = has_stand_in
        self._reader = CallResultReader(store, calls.key)
        # A run without call limits has stored its results by item, so this run can use them.
        if lookup.cache.per_item and self.has_answers:
            self._before_first_call = None
        self._lookup = CallResultLookup(
            self._reader.find,
            self._digester,
            self._function_tokens,
            unpickle,
            files=check(self.file_rules, calls.key, loop.label.text),
        )

    @property
    def has_answers(self) -> bool:
        """Whether the cache had any results for the function when the loop started."""
        return not self._reader.is_empty

    @property
    def tokens(self) -> ObjectTokens:
        """The object tokens of the function and of all items digested so far."""
        return tuple(sorted({*self._function_tokens, *self._digester.tokens}))

    def build_query(self, item: Any, number: int) -> CacheQuery:
        """Build the cache query for an item."""
        if number == 0 and type(item) is dict:
            self._record_columns(item)
        # With dedupe, a call's seed is derived from the worker's digest of the item.
        has_unknown_seed = self._loop.dedupes and digest_builtin_item([item]) is None
        values = self._loop.list_key_values(number, item, "its digest" if has_unknown_seed else "")
        return CacheQuery(
            CallResultKey(self.digest(values), digest_origin(Origin("", number))), values
        )

    def digest(self, values: Sequence[Any]) -> bytes:
        """Return the digest of a cache query's values in their current state."""
        if (digest := digest_builtin_item(values)) is not None:
            return digest
        return SCRIPT_PREFIX + self._digester.digest(values)

    def look_up(self, questions: Sequence[CacheQuery]) -> list[FoundCallResult | bytes | None]:
        """Return the cached result for each query, ``UNCHECKED_DIGEST``, or None for a miss.

        The list may cover only a prefix of the queries.
        """
        found = [
            UNCHECKED_DIGEST if one and one.is_kept and not self._has_stand_in else one
            for one in self._lookup.look_up(questions)
        ]
        self.record_used(one.stored.id for one in found if isinstance(one, FoundCallResult))
        return found

    def record_call(self) -> None:
        """Before a call is made for an item, warn if it may repeat an earlier paid call."""
        if self._before_first_call is not None:
            self._before_first_call()
            self._before_first_call = None

    def record_used(self, ids: Iterable[int]) -> None:
        """Record which cached results were used, and warn if two items received the same one."""
        if self._used is not None:
            for subject, text in self._used.add(self._loop.label.text, ids):
                self._used = None
                warn(text, subject=subject)

    def close(self) -> None:
        self._reader.close()
