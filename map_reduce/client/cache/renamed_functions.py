"""Finds the results that versioned functions have stored under an earlier name.

Cache keys contain the digest of a function's name, which includes its location, its bound values
and its secrets (``fingerprints/names.py``). Each name that runs stores a *member*, which is a note
under the key of its family. The note records the digest that the name's results use::

    family of `ask`, version 1 ─┬─ ask(model="small", key=…) in /draft ──▶ digest A
                                ├─ ask(model="small", key=…) in /final ──▶ digest A, taken over
                                └─ ask(model="large", key=…) in /final ──▶ digest B

A run uses the first of these digests that applies:

1. the digest that the user has taken over, in this run or an earlier one;
2. the name's exact digest. If it has no results but another member does, a warning offers them.

A new secret counts as a change like any other, because a secret can affect the results, as a salt
does.

The ``take_over`` code in an offer is derived from both names, so it does not affect any other step
or any later change.
"""

from __future__ import annotations

import functools
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from map_reduce.cache.store import CacheStore, EntryOwner, find_results
from map_reduce.client.cache.code_warnings import CachedCode, sample_keys
from map_reduce.client.cache.feeds import ENTRY_FORMAT
from map_reduce.client.cache.last_run import decode_run_metadata, encode_name, save_run_metadata
from map_reduce.errors import ConfigError
from map_reduce.fingerprints import Fingerprint, Name, describe_change
from map_reduce.fingerprints.walk import ROLE_PART
from map_reduce.job import Cache
from map_reduce.messages import derive_key
from map_reduce.util.redaction import redact
from map_reduce.util.user_warnings import warn

OFFERS_MAX = 3

DIFFERENCES_MAX = 10

CODE_DIGITS = 10

_UNKNOWN_CHANGE = "its file, a bound value such as a key, or the code of a lambda has changed"


class Namesake(msgspec.Struct, frozen=True, array_like=True):
    """The stored note for one name in a family of versioned functions.

    The order of the fields is part of the stored format.

    Attributes:
        digest: the digest that represents this name in the keys of its results.
        keys: a sample of these keys, which is used to check whether it has results.
        places, values, code: as in the ``Name``, to show the user what differs. If the results come
            from a release that stored no members, only the fact that a location has changed is
            known, without its path.
        without_secrets: the ``digest`` of the ``Name``, which reveals if only a secret differs.
    """

    digest: bytes
    keys: list[str]
    places: dict[str, bytes] = {}
    values: dict[str, bytes] = {}
    code: dict[str, bytes] = {}
    is_taken_over: bool = False
    without_secrets: bytes = b""


class _Choice(NamedTuple):
    """The digest that was chosen for a function name.

    ``member`` is the name's stored note. ``others`` are the notes of other names whose results this
    name could take over.
    """

    name: Name
    digest: bytes
    is_taken_over: bool
    member: Namesake | None
    others: Sequence[Namesake] = ()


class NameResolver:
    """Chooses the digest that each versioned function's name uses in one run."""

    def __init__(self, store: CacheStore, cache: Cache) -> None:
        self._store = store
        self._accepted = frozenset(cache.take_over)
        # A name's keys can have paid results, which a run that caches by item might never use.
        self._find_results = functools.partial(find_results, store, is_automatic=cache.per_item)
        # Keyed by each name's exact digest.
        self._choices: dict[bytes, _Choice] = {}
        # The first function with each digest, and the parts that its version replaces.
        self._named: dict[bytes, tuple[object, Mapping[str, bytes]]] = {}

    def check_unique(self, function: object, fingerprint: Fingerprint, step: str) -> None:
        """Raise ConfigError if a version gives a function the results of a different one."""
        first, code = self._named.setdefault(fingerprint.digest, (function, fingerprint.ignored))
        if first is not function and code != fingerprint.ignored:
            raise ConfigError(
                f"{step}: another step has a different function with the same name and version, "
                "so the cache would mix their results. Rename both functions, or give the steps "
                "different versions. Their calls are then made again"
            )

    def choose(self, codes: Iterable[CachedCode], unlisted: Iterable[Namesake] = ()) -> bool:
        """Choose a digest for each name in ``codes`` that does not have one yet.

        Returns whether any of these names uses a digest other than its exact one. If so, the
        fingerprints must be recomputed.

        Args:
            unlisted: results from a release that stored no members. It is iterated only if needed.
        """
        new = [pair for pair in _list_names(codes) if pair[0].exact not in self._choices]
        for name, keys in new:
            self._choices[name.exact] = self._choose_previous_function(name, keys, unlisted)
        return any(self._choices[name.exact].digest != name.exact for name, _ in new)

    def apply(self, fingerprint: Fingerprint) -> Fingerprint:
        """Return a ``fingerprint_code`` result with the digest that was chosen for its name."""
        if (choice := self._choices.get(fingerprint.digest)) is None:
            return fingerprint
        return fingerprint._replace(digest=choice.digest, is_taken_over=choice.is_taken_over)

    def suggest_reusable_results(self) -> list[str]:
        """Warn about the cached results that this run could take over, and return the messages."""
        in_use = {choice.digest for choice in self._choices.values()}
        texts = []
        for choice in self._choices.values():
            if others := [other for other in choice.others if other.digest not in in_use]:
                texts.append(_format_reuse_suggestion(choice.name, others))
                warn(texts[-1], subject=f"earlier results for {choice.name.digest.hex()}")
        return texts

    def record_run(self, owner: EntryOwner, codes: Iterable[CachedCode]) -> None:
        """Store a note for each function name in this run, and warn about results it could
        reuse."""
        for name, keys in _list_names(codes):
            if (choice := self._choices.get(name.exact)) is None:
                continue
            for other in choice.others:
                # This note exists only in the record of the job's last run. Store it separately
                # now, because that record is about to be overwritten.
                if not other.code:
                    self._save(owner, name, other.digest, other)
            stored = choice.member
            is_replaced = choice.is_taken_over and (stored and stored.digest) != choice.digest
            if is_replaced or not self._has_results(stored):
                member = _describe(name, choice.digest, sample_keys(keys))
                member = replace(member, is_taken_over=choice.is_taken_over)
                self._save(owner, name, name.exact, member)
        self.suggest_reusable_results()

    def _choose_previous_function(
        self, name: Name, keys: list[str], unlisted: Iterable[Namesake]
    ) -> _Choice:
        family = _family_key(name)
        entries = {entry.name: entry for entry in self._store.find([family]).get(family, ())}
        entry = entries.pop(name.exact.hex(), None)
        own = None if entry is None else decode_run_metadata(self._store, entry, Namesake)

        @functools.cache
        def list_reuse_candidates() -> list[Namesake]:
            notes = (
                decode_run_metadata(self._store, entry, Namesake) for entry in entries.values()
            )
            listed = [*filter(None, notes)]
            digests = {member.digest for member in listed}
            listed += (member for member in unlisted if member.digest not in digests)
            return [*filter(self._has_results, listed)]

        for other in list_reuse_candidates() if self._accepted else ():
            if _derive_takeover_code(name, other) in self._accepted:
                return _Choice(name, other.digest, is_taken_over=True, member=own)
        if own is not None and own.is_taken_over:
            return _Choice(name, own.digest, is_taken_over=True, member=own)
        if self._find_results(set(keys)) or self._has_results(own):
            return _Choice(name, name.exact, is_taken_over=False, member=own)
        others = [other for other in list_reuse_candidates() if other.digest != name.exact]
        return _Choice(name, name.exact, is_taken_over=False, member=own, others=others)

    def _has_results(self, member: Namesake | None) -> bool:
        return member is not None and bool(self._find_results(member.keys))

    def _save(self, owner: EntryOwner, name: Name, digest: bytes, member: Namesake) -> None:
        save_run_metadata(self._store, owner, _family_key(name), digest.hex(), member)


def _list_names(codes: Iterable[CachedCode]) -> list[tuple[Name, list[str]]]:
    """Return each distinct function name in ``codes``, with the cache keys of its results."""
    names: dict[bytes, Name] = {}
    keys: defaultdict[bytes, list[str]] = defaultdict(list)
    for code in codes:
        if (name := code.fingerprint.name) is not None and code.keys:
            names[name.exact] = name
            keys[name.exact] += code.keys
    return [(name, keys[exact]) for exact, name in names.items()]


def _family_key(name: Name) -> str:
    return derive_key(ENTRY_FORMAT, "family", name.family)


def _derive_takeover_code(name: Name, other: Namesake) -> str:
    return derive_key(name.exact, other.digest)[:CODE_DIGITS]


def _describe(name: Name, digest: bytes, keys: list[str]) -> Namesake:
    places = {label: encode_name(path) for label, path in name.places.items()}
    return Namesake(
        digest, keys, places, name.digest_values(), dict(name.code), without_secrets=name.digest
    )


def _format_reuse_suggestion(name: Name, others: Sequence[Namesake]) -> str:
    """Return the warning that offers to take over the results of the most similar members."""
    own = _describe(name, name.exact, [])
    differences: dict[str, list[str]] = {}
    pairs = (
        (_list_differences(other, own), _derive_takeover_code(name, other)) for other in others
    )
    for found, code in sorted(pairs, key=lambda pair: len(pair[0]) or math.inf):
        # Several names can share the same results, so keep only the closest match.
        differences.setdefault(code, found)
    offers = " ".join(
        f"Since {'they' if number == 0 else 'others'} were stored, "
        f"{'; '.join(differences[code]) or _UNKNOWN_CHANGE}. If they are still right, add "
        f'take_over="{code}" to your Cache(…) for one run, or pass --take-over in the shell.'
        for number, code in enumerate([*differences][:OFFERS_MAX])
    )
    return redact(
        f"the cache has results of {name.title} with this version, but this run does not use them "
        f"and repeats all calls. {offers} If you want new results, let it run, or change the "
        "version"
    )


def _list_differences(before: Namesake, now: Namesake) -> list[str]:
    if before.without_secrets == now.without_secrets:
        return ["only the value of a secret variable, such as an API key, has changed"]
    found = [
        f"{label} has changed" + (f" from {path.decode(errors='replace')}" if path else "")
        for label, path in before.places.items()
        if now.places.get(label) != path
    ]
    if not before.code:
        return found
    labels = {**before.values, **now.values}
    found += (
        f"{label} has changed"
        for label in labels
        if before.values.get(label) != now.values.get(label)
    )
    edit = describe_change(*(_without_roles(member.code) for member in (before, now)))
    return [*(found[:DIFFERENCES_MAX] or [_UNKNOWN_CHANGE]), *filter(None, [edit])]


def _without_roles(parts: dict[str, bytes]) -> dict[str, bytes]:
    """Return the fingerprint parts, excluding those for roles.

    A role's part would only report again that the bound values differ.
    """
    return {name: part for name, part in parts.items() if not name.startswith(ROLE_PART)}
