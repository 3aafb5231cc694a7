"""Looks up and unpickles the call results that earlier runs have cached.

Both a loop's script and a job's workers use this module, so they find each other's results. A
digest that the script computed for an item leads to a link, which the lookup follows.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import cache, cached_property
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.execution.calls.changed_files import FileCheck
from map_reduce.fingerprints.generated_classes import GeneratedClassDigester
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.call_cache import (
    SETTINGS_TOKEN,
    CachedCallResult,
    CallResultKey,
    FindCallResults,
    is_script_digest,
)
from map_reduce.messages.calls import FileRules
from map_reduce.pickling.aliases import find_aliases, load_and_trace, load_with_aliases
from map_reduce.pickling.unlisted_tokens import match_unlisted_tokens
from map_reduce.util.secret_values import reveal

log = logging.getLogger(__name__)

REJECTED_MAX = 8
"""Maximum number of unusable cache hits for an item before the function is called instead."""


class CacheQuery(NamedTuple):
    """A cache query: an item's key, and the values from which the key's digest was computed."""

    key: CallResultKey
    values: Sequence[Any]


class FoundCallResult(NamedTuple):
    """A cache hit: the unpickled result, its stored form, and the digest that matched.

    ``is_former`` is set if only an earlier release computed that digest for the item. ``is_kept``
    is set if the result was outdated, and ``stored`` comes from ``FileCheck.resolve``.
    """

    result: Any
    stored: CachedCallResult
    digest: bytes
    is_former: bool = False
    is_kept: bool = False


class CallResultLookup:
    """Looks up the cached call results of one function.

    Args:
        digester: computes alternative digests. Its tokens are used in addition to ``tokens``.
        tokens: the function's object tokens in this run.
        unpickle: loads a result.
        asker: the digester that computed the digests in the queries, if it is not ``digester``.
            Its tokens are used for the objects that the other tokens do not identify.
        has_old_results: whether to try the digests that earlier releases computed. It is called
            only after ``find``.
        files: checks the results' files. By default, any change makes a result unusable.
    """

    def __init__(
        self,
        find: FindCallResults,
        digester: ItemDigester,
        tokens: ObjectTokens,
        unpickle: Callable[[bytes], Any],
        asker: ItemDigester | None = None,
        *,
        has_old_results: Callable[[], bool] = bool,
        files: FileCheck | None = None,
    ) -> None:
        self._files = files or FileCheck(FileRules())
        self._find = find
        self._digester = digester
        self._asker = asker or digester
        self._has_old_results = has_old_results
        self._generated = [GeneratedClassDigester(has_imported=way) for way in (False, True)]
        self._tokens = tokens
        settings = dict(tokens).get(SETTINGS_TOKEN)
        self._has_same_settings = cache(lambda own: dict(own).get(SETTINGS_TOKEN) == settings)
        self._unpickle = unpickle
        self._current: list[tuple[str, str]] = []
        self._aliases: dict[ObjectTokens, dict[str, str]] = {}

    def look_up(self, questions: Sequence[CacheQuery]) -> list[FoundCallResult | None]:
        """Return the cached result for each query, or None for an item that needs a call.

        To limit memory use, the list can cover only the first queries, but it always covers at
        least one.

        Raises:
            ConfigError: see ``FileCheck.resolve``.
        """
        self._files.forget_files()
        # Recompute the aliases, because new items can have introduced new tokens.
        self._current = [*self._tokens, *self._digester.tokens, *self._asker.tokens]
        self._aliases = {}
        keys = [question.key for question in questions]
        stored = self._find(keys)
        targets = {
            index: replace(key, digest=row.pickled)
            for index, (key, row) in enumerate(zip(keys, stored, strict=False))
            if row is not None and is_script_digest(key.digest)
        }
        linked = dict(
            zip(targets, self._find([*targets.values()]) if targets else (), strict=False)
        )
        rows = []
        for index, (key, row) in enumerate(zip(keys, stored, strict=False)):
            if index in targets and index not in linked:
                break
            rows.append((targets[index], linked[index]) if index in targets else (key, row))
        found = self._load_all(rows)
        for index in linked:
            if found[index] is None and (link := stored[index]) is not None:
                found[index] = self._follow_other_links(keys[index], link)
        if self._has_old_results():
            self._try_digests(questions, found, self._list_former_digests, is_former=True)
        self._try_digests(questions, found, self._list_generated_digests, is_former=False)
        return found

    def _try_digests(
        self,
        questions: Sequence[CacheQuery],
        found: list[FoundCallResult | None],
        list_digests: Callable[[Sequence[Any]], Iterator[bytes]],
        *,
        is_former: bool,
    ) -> None:
        """Replace the misses in ``found`` with results under other digests of their items."""
        others = [
            (index, replace(key, digest=digest))
            for index, ((key, values), result) in enumerate(zip(questions, found, strict=False))
            if result is None and values and not is_script_digest(key.digest)
            for digest in list_digests(values)
            if digest != key.digest
        ]
        keys = [key for _, key in others]
        for (index, key), own in zip(others, self._find_all(keys), strict=True):
            if found[index] is None and (result := self._load(key, own)) is not None:
                found[index] = result._replace(is_former=is_former)

    @cached_property
    def _list_former_digests(self) -> Callable[[Sequence[Any]], Iterator[bytes]]:
        from map_reduce.migrations.item_digests import FormerDigester

        return FormerDigester(self._digester, self._asker).list_digests

    def _list_generated_digests(self, values: Sequence[Any]) -> Iterator[bytes]:
        """Yield the digests that an item with generated classes can have in other processes."""
        if self._digester.with_code and self._asker.has_generated_classes:
            yield from (digester.digest(values) for digester in self._generated)

    def _follow_other_links(
        self, key: CallResultKey, link: CachedCallResult
    ) -> FoundCallResult | None:
        """Try an item's remaining links, after ``link`` has led to no usable result."""
        tried = {link.pickled}
        while len(key.rejected) < REJECTED_MAX:
            key = replace(key, rejected=(*key.rejected, link.id))
            if (following := self._find([key])[0]) is None:
                break
            link = following
            if link.pickled not in tried:
                tried.add(link.pickled)
                target = replace(key, digest=link.pickled, rejected=())
                if (result := self._load(target, self._find([target])[0])) is not None:
                    return result
        return None

    def _find_all(self, keys: Sequence[CallResultKey]) -> Iterator[CachedCallResult | None]:
        while keys:
            yield from (stored := self._find(keys))
            keys = keys[len(stored) :]

    def _load(self, key: CallResultKey, stored: CachedCallResult | None) -> FoundCallResult | None:
        return self._load_all([(key, stored)])[0]

    def _load_all(
        self, rows: Sequence[tuple[CallResultKey, CachedCallResult | None]]
    ) -> list[FoundCallResult | None]:
        """Unpickle each key's result, trying the next if it is outdated or cannot be loaded.

        The keys advance together, because one changed file can outdate the results of all items.
        """
        found: list[FoundCallResult | None] = [None] * len(rows)
        outdated: defaultdict[int, list[CachedCallResult]] = defaultdict(list)
        pending = [*enumerate(rows)]
        while pending:
            keys = {}
            for index, (key, stored) in pending:
                if stored is None:
                    continue
                if self._files.is_current(stored):
                    found[index] = self._try_to_load(key, stored)
                else:
                    outdated[index].append(stored)
                if found[index] is None:
                    # A file has a result for each of its versions, so those do not count.
                    versions = len({one.files for one in outdated.get(index, ())})
                    if len(key.rejected) + 1 - versions < REJECTED_MAX:
                        keys[index] = replace(key, rejected=(*key.rejected, stored.id))
            following = zip(keys.values(), self._find_all([*keys.values()]), strict=True)
            pending = [*zip(keys, following, strict=True)]
        for index, own in outdated.items():
            if found[index] is None and (kept := self._files.resolve(own)) is not None:
                result = self._try_to_load(rows[index][0], kept)
                found[index] = result and result._replace(is_kept=True)
        return found

    def _try_to_load(self, key: CallResultKey, stored: CachedCallResult) -> FoundCallResult | None:
        if not (self._files.rules.is_paid or self._has_same_settings(stored.tokens)):
            return None
        try:
            return FoundCallResult(self.load_part(stored, stored.pickled), stored, key.digest)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  user classes can raise anything
            log.info("cannot use a cached call result: %r", error)
            return None

    def load_part(self, stored: CachedCallResult, pickled: bytes) -> Any:
        """Load one of a result's pickles, so that it refers to this run's classes and markers."""
        if (aliases := self._aliases.get(stored.tokens)) is None:
            aliases = self._aliases[stored.tokens] = self._find_aliases(stored.tokens)
        data = reveal(pickled)
        result, trace = load_and_trace(self._unpickle, data, aliases)
        if unlisted := match_unlisted_tokens(trace, aliases, self._current):
            aliases.update(unlisted)
            return load_with_aliases(self._unpickle, data, aliases)
        return result

    def _find_aliases(self, earlier: ObjectTokens) -> dict[str, str]:
        # The job's tokens take precedence, because the items of a dataset can still have the
        # classes of the run that stored it.
        preferred = find_aliases(earlier, (*self._tokens, *self._digester.tokens))
        return find_aliases(earlier, self._current) | preferred
