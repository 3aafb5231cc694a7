"""Looks up and unpickles the call results that earlier runs have cached.

Both a loop's script and a job's workers use this module, so they find each other's results. A
digest that the script computed for an item leads to a link, which the lookup follows.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.fingerprints.file_states import find_changed
from map_reduce.fingerprints.generated_classes import GeneratedClassDigester
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.call_cache import (
    CachedCallResult,
    CallResultKey,
    FindCallResults,
    is_script_digest,
)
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

    ``is_former`` is set if only an earlier release computed that digest for the item.
    """

    result: Any
    stored: CachedCallResult
    digest: bytes
    is_former: bool = False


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
        accepts_outdated: whether the result for an edited file is used if there is no other.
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
        accepts_outdated: bool = False,
    ) -> None:
        self._accepts_outdated = accepts_outdated
        self._find = find
        self._digester = digester
        self._asker = asker or digester
        self._has_old_results = has_old_results
        self._generated = [GeneratedClassDigester(has_imported=way) for way in (False, True)]
        self._tokens = tokens
        self._unpickle = unpickle
        self._current: list[tuple[str, str]] = []
        self._aliases: dict[ObjectTokens, dict[str, str]] = {}

    def look_up(self, questions: Sequence[CacheQuery]) -> list[FoundCallResult | None]:
        """Return the cached result for each query, or None for an item that needs a call.

        To limit memory use, the list can cover only the first queries, but it always covers at
        least one.
        """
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
        found: list[FoundCallResult | None] = []
        for index, (key, row) in enumerate(zip(keys, stored, strict=False)):
            if row is None or index not in targets:
                found.append(self._load(key, row))
            elif index in linked:
                result = self._load(targets[index], linked[index])
                found.append(result or self._follow_other_links(key, row))
            else:
                break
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
        """Unpickle a cached result, trying the next if it is outdated or cannot be loaded."""
        # A file has a result for each of its versions, so those do not count towards the limit.
        outdated: list[CachedCallResult] = []
        while stored is not None and len(key.rejected) - len(outdated) < REJECTED_MAX:
            if find_changed(stored.files) is not None:
                outdated.append(stored)
            elif (found := self._try_to_load(key, stored)) is not None:
                return found
            key = replace(key, rejected=(*key.rejected, stored.id))
            [stored] = self._find([key])
        return self._try_to_load(key, outdated[0]) if outdated and self._accepts_outdated else None

    def _try_to_load(self, key: CallResultKey, stored: CachedCallResult) -> FoundCallResult | None:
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
