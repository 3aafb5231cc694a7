"""Warns before a job starts if code has no fingerprint, or if a version hides changes to it.

With a version, cache keys stay the same when the code is edited. So a *note* next to the entries
records the fingerprint parts of the code that produced the first of them, and later runs compare
their own code with that note. A note is replaced if its run stored nothing. Notes never affect
which entries are reused.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec

from map_reduce.cache.store import CacheStore, EntryOwner, find_results
from map_reduce.client.cache.feeds import ENTRY_FORMAT
from map_reduce.client.cache.last_run import load_run_metadata, save_run_metadata
from map_reduce.fingerprints import Fingerprint, describe_change, describe_unknown
from map_reduce.fingerprints.process import VARIABLE_PART
from map_reduce.messages import derive_key
from map_reduce.messages.entry_names import MADE_BY_NOTE
from map_reduce.util.user_warnings import warn

KEYS_AT_EACH_END = 32
"""Number of keys to sample from the start, and from the end, of a run's cache keys."""

NAMESPACE_HINT = (
    "The whole object counts, even if a function reads only one of its fields. To keep the results "
    "when other fields change, copy the field to its own variable and use that in the function, or "
    "pass the field with functools.partial"
)


class CachedCode(NamedTuple):
    """A code fingerprint, with the cache keys under which a job stores or reuses the results.

    Attributes:
        kind: what the keys refer to.
        step: the step's label, if the step has its own version.
        is_automatic: whether the run might never use the paid results under the keys.
    """

    fingerprint: Fingerprint
    keys: Sequence[str]
    kind: Literal["splits", "stage", "calls"]
    step: str = ""
    is_automatic: bool = False


class _Note(msgspec.Struct, frozen=True, array_like=True):
    parts: dict[str, bytes]
    keys: list[str]


def warn_about_uncacheable_code(
    store: CacheStore, owner: EntryOwner, codes: Iterable[CachedCode]
) -> None:
    """Warn about code that cannot be cached, and about code changes that a ``version`` hides.

    There is one warning for all uncacheable code, and one for each affected version.
    """
    parts: dict[str, bytes] = {}
    changes: defaultdict[str, list[str]] = defaultdict(list)
    for code in codes:
        parts.update(code.fingerprint.parts)
        change = _describe_code_change(store, owner, code)
        if change and change not in changes[code.step]:
            changes[code.step].append(change)
    if unknown := describe_unknown(parts):
        warn(
            f"{unknown}. So no later run can take this work from the cache, and its calls are made "
            "again. Create such an object (a client, say) in a function with @per_worker and call "
            "that function inside your own, or give the step a version="
        )
    for step, own in changes.items():
        version = f"the version of {step}" if step else "Cache(version=…)"
        warn(
            f"{'; '.join(own)} since results were stored in the cache, but {version} is the same, "
            "so these results are still used. If you want new ones, change the version"
        )


def list_changed_parts(before: Mapping[str, bytes], now: Mapping[str, bytes]) -> list[str]:
    """Return the names of the parts that differ between two fingerprints, or exist in only one."""
    return [name for name in {**now, **before} if before.get(name) != now.get(name)]


def warn_about_invalidated_results(
    job_name: str,
    before: Mapping[str, bytes],
    now: Mapping[str, bytes],
    changed: Sequence[str],
    *hints: str,
) -> None:
    """Warn that a job cannot reuse its last run's results, because the given parts have changed."""
    change = describe_change(
        *({name: parts[name] for name in changed if name in parts} for parts in (before, now))
    )
    if any(name.startswith(VARIABLE_PART) for name in changed):
        hints += (
            "A variable counts only if the function's code names it. If it does not affect "
            "the results, let a library read it, as tempfile.gettempdir() reads TMPDIR",
        )
    text = f"{job_name} starts over: the cache has results of its last run, but {change} since then"
    warn(". ".join((text, *hints)))


def sample_keys(keys: Sequence[str]) -> list[str]:
    """Return a sample of a run's keys that is enough to check later whether it stored anything."""
    return sorted({*keys[:KEYS_AT_EACH_END], *keys[-KEYS_AT_EACH_END:]})


def _describe_code_change(store: CacheStore, owner: EntryOwner, code: CachedCode) -> str:
    """Describe how the code has changed since the cached results were stored, or return ""."""
    exact = code.fingerprint.ignored
    name = code.fingerprint.name
    if not exact or not code.keys:
        return ""
    parts = exact if name is None else name.code
    key = derive_key(ENTRY_FORMAT, MADE_BY_NOTE, code.fingerprint.digest, code.kind)
    # The user has accepted the earlier changes with take_over, so start a new note.
    if name is not None and code.fingerprint.is_taken_over:
        key = derive_key(key, name.digest)
    note = load_run_metadata(store, key, _Note)
    if note is not None and find_results(store, note.keys, is_automatic=code.is_automatic):
        return describe_change(note.parts, parts)
    keys = set(sample_keys(code.keys))
    # Write the note only if this run can store new results. That requires an unused key, except for
    # managed calls, which also add results to existing keys.
    if code.kind == "calls" or keys - find_results(store, keys).keys():
        save_run_metadata(store, owner, key, MADE_BY_NOTE, _Note(dict(parts), sorted(keys)))
    return ""
