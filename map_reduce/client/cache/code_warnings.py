"""Warns, before a job starts, of code that the cache cannot recognise, or that a version hides.

A version keeps the keys of entries over edits. So a *note* beside them has the parts of the code
that has made the first of them, and later runs compare their own code with it. A note whose run has
stored nothing is replaced. Nothing that is reused depends on notes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

import msgspec

from map_reduce.cache.store import CacheStore, EntryOwner
from map_reduce.client.cache.feeds import ENTRY_FORMAT
from map_reduce.client.cache.last_run import load_note, save_note
from map_reduce.fingerprints import Fingerprint, describe_change, describe_unknown
from map_reduce.messages import derive_key
from map_reduce.util.user_warnings import warn

KEYS_AT_EACH_END = 32
"""So many of the first and of the last keys show whether a run has stored anything."""

_NAME = "made-by"


class CachedCode(NamedTuple):
    """Code whose results a job stores or reuses under some keys.

    Attributes:
        kind: what the keys stand for.
        step: names its step, if that has a version of its own.
    """

    fingerprint: Fingerprint
    keys: Sequence[str]
    kind: Literal["splits", "stage", "calls"]
    step: str = ""


class _Note(msgspec.Struct, frozen=True, array_like=True):
    parts: dict[str, bytes]
    keys: list[str]


def warn_of_code(store: CacheStore, owner: EntryOwner, codes: Iterable[CachedCode]) -> None:
    """Warn once of all that prevents reuse, and once for each version that hides a change."""
    parts: dict[str, bytes] = {}
    changes: defaultdict[str, list[str]] = defaultdict(list)
    for code in codes:
        parts.update(code.fingerprint.parts)
        change = _compare_with_note(store, owner, code)
        if change and change not in changes[code.step]:
            changes[code.step].append(change)
    if unknown := describe_unknown(parts):
        warn(
            f"{unknown}. So no later run can take this work from the cache, and its calls are made "
            "again. Make such an object, for example a client, in a function with @per_worker "
            "(docs/guides/run-a-model.md), or give the step a version="
        )
    for step, own in changes.items():
        version = f"the version of {step}" if step else "Cache(version=…)"
        warn(
            f"{'; '.join(own)} since results were stored in the cache, but {version} is the same, "
            "so these results are still used. If you want new ones, change the version"
        )


def _compare_with_note(store: CacheStore, owner: EntryOwner, code: CachedCode) -> str:
    """Say how the code differs from the one that has made the stored results; "" if it does not."""
    parts = code.fingerprint.ignored
    if not parts or not code.keys:
        return ""
    key = derive_key(ENTRY_FORMAT, _NAME, code.fingerprint.digest, code.kind)
    note = load_note(store, key, _Note)
    if note is not None and store.find(note.keys):
        return describe_change(note.parts, parts)
    keys = {*code.keys[:KEYS_AT_EACH_END], *code.keys[-KEYS_AT_EACH_END:]}
    # Only calls add results under a key that has some.
    if code.kind == "calls" or keys - store.find(keys).keys():
        save_note(store, owner, key, _NAME, _Note(dict(parts), sorted(keys)))
    return ""
