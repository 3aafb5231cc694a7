"""Finds the answers that earlier runs have stored for items, and unpickles them.

The script of a loop and the workers of a job both use this, so they find each other's answers.
Under a script's own digest of an item, it finds a link and follows it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.execution.calls.alternate_keys import list_other_forms
from map_reduce.fingerprints.generated_classes import GeneratedClassDigester
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.fingerprints.legacy_items import PassedOnDigester
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.call_cache import AnswerKey, FindAnswers, StoredAnswer, is_script_digest
from map_reduce.pickling.aliases import find_aliases, load_with_aliases
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.secret_values import reveal

log = logging.getLogger("map_reduce.execution.calls.stored_answers")

REJECTED_MAX = 8
"""An item is called again if this many of its stored answers cannot be used."""


class Question(NamedTuple):
    """The key of an item, and the values from which its digest was made."""

    key: AnswerKey
    values: Sequence[Any]


class FoundAnswer(NamedTuple):
    """A stored answer with its unpickled result, and the digest under which it is stored."""

    result: Any
    stored: StoredAnswer
    digest: bytes


class AnswerLookup:
    """The stored answers of one function, as one process sees them.

    Args:
        digester: makes further digests, and its tokens count too.
        tokens: those of the function in this run.
        unpickle: loads a result.
        asker: has made the digests of the questions, if ``digester`` has not.
        fallback: makes a second digest for an item that has no answer under its own.
    """

    def __init__(
        self,
        find: FindAnswers,
        digester: ItemDigester,
        tokens: ObjectTokens,
        unpickle: Callable[[bytes], Any],
        asker: ItemDigester | None = None,
        fallback: ItemDigester | None = None,
    ) -> None:
        self._find = find
        self._digester = digester
        self._asker = asker or digester
        self._fallback = fallback
        self._passed_on = PassedOnDigester()
        self._generated = [GeneratedClassDigester(has_imported=way) for way in (False, True)]
        self._tokens = tokens
        self._unpickle = unpickle
        self._aliases: dict[ObjectTokens, dict[str, str]] = {}

    def look_up(self, questions: Sequence[Question]) -> list[FoundAnswer | None]:
        """Return the answer to each question, or None if its item needs a call. To bound the
        memory, only the first questions may be answered, but always at least one."""
        self._aliases = {}  # new items can have brought new tokens
        keys = [question.key for question in questions]
        stored = self._find(keys)
        targets = {
            place: replace(key, digest=row.pickled)
            for place, (key, row) in enumerate(zip(keys, stored, strict=False))
            if row is not None and is_script_digest(key.digest)
        }
        linked = dict(
            zip(targets, self._find([*targets.values()]) if targets else (), strict=False)
        )
        found: list[FoundAnswer | None] = []
        for place, (key, row) in enumerate(zip(keys, stored, strict=False)):
            if row is None or place not in targets:
                found.append(self._load(key, row))
            elif place in linked:
                answer = self._load(targets[place], linked[place])
                found.append(answer or self._follow_other_links(key, row))
            else:
                break
        others = [
            (place, replace(question.key, digest=digest))
            for place, (question, answer) in enumerate(zip(questions, found, strict=False))
            if answer is None and not is_script_digest(question.key.digest)
            for digest in self._list_other_digests(question)
        ]
        keys = [key for _, key in others]
        for (place, key), own in zip(others, self._find_all(keys), strict=True):
            found[place] = found[place] or self._load(key, own)
        return found

    def _list_other_digests(self, question: Question) -> Iterator[bytes]:
        """Yield the further digests under which an item can have an answer."""
        yield from map(self._digester.digest, list_other_forms(question.values))
        if not (self._digester.with_code and question.values):
            return
        digesters = [self._fallback] if self._fallback else []
        if PROCESS.from_items:
            digesters.append(self._passed_on)
        if self._asker.has_generated_classes:
            digesters += self._generated
        for digester in digesters:
            if (digest := digester.digest(question.values)) != question.key.digest:
                yield digest

    def _follow_other_links(self, key: AnswerKey, link: StoredAnswer) -> FoundAnswer | None:
        """Try the further links of an item, after one that has led to no answer."""
        tried = {link.pickled}
        while len(key.rejected) < REJECTED_MAX:
            key = replace(key, rejected=(*key.rejected, link.id))
            if (following := self._find([key])[0]) is None:
                break
            link = following
            if link.pickled not in tried:
                tried.add(link.pickled)
                target = replace(key, digest=link.pickled, rejected=())
                if (answer := self._load(target, self._find([target])[0])) is not None:
                    return answer
        return None

    def _find_all(self, keys: Sequence[AnswerKey]) -> Iterator[StoredAnswer | None]:
        while keys:
            yield from (stored := self._find(keys))
            keys = keys[len(stored) :]

    def _load(self, key: AnswerKey, stored: StoredAnswer | None) -> FoundAnswer | None:
        """Unpickle an answer. If that fails, or a secret in it was replaced, try the next one."""
        while stored is not None and len(key.rejected) < REJECTED_MAX:
            if (aliases := self._aliases.get(stored.tokens)) is None:
                current = *self._tokens, *self._digester.tokens
                aliases = self._aliases[stored.tokens] = find_aliases(stored.tokens, current)
            try:
                result = load_with_aliases(self._unpickle, reveal(stored.pickled), aliases)
                return FoundAnswer(result, stored, key.digest)
            except MemoryError:
                raise
            except Exception as error:  # noqa: BLE001  user classes can raise anything
                log.info("a stored answer cannot be used: %r", error)
            key = replace(key, rejected=(*key.rejected, stored.id))
            [stored] = self._find([key])
        return None
