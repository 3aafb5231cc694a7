"""Finds a changed file that all cached results of a step share, before the step's first call.

A lookup notices a change only when it reaches an item with a result, and new items can come first.
So the script checks a sample of the results (see ``execution/calls/changed_files.py``).
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from typing import TypeVar

from msgspec.structs import replace

from map_reduce.cache.call_results.file_format import AnswerRow
from map_reduce.cache.call_results.files import list_files, read_indexes
from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.cache.store import CacheStore
from map_reduce.calls import CallPolicy
from map_reduce.client.cache.lookup import CacheLookup
from map_reduce.execution.calls.changed_files import FileCheck
from map_reduce.fingerprints.file_states import has_changed, read_change_time_ns
from map_reduce.messages.call_cache import (
    CachedCallResult,
    CallResultKey,
    FileRole,
    is_script_digest,
)
from map_reduce.messages.calls import FileRules
from map_reduce.messages.entry_names import ResultFileName, call_results_age

SAMPLED_FILES, SAMPLED_ROWS = 4, 3

VERSIONS_MAX = 64
"""Number of an item's results beyond which the decision is left to its lookup."""

T = TypeVar("T")


def choose_file_rules(lookup: CacheLookup, policy: CallPolicy) -> FileRules:
    """Return how a step's calls record their files, and what a change to one of them means."""
    return FileRules(
        is_paid=policy.has_limits,
        has_version=policy.version is not None or lookup.cache.version is not None,
        is_local=lookup.is_inline or lookup.session.is_embedded,
        codes=tuple(lookup.cache.take_over),
    )


def check_shared_files(lookup: CacheLookup, key: str, policy: CallPolicy, step: str) -> None:
    """Raise ConfigError if the user has to choose between keeping and repeating a step's calls."""
    rules = choose_file_rules(lookup, policy)
    if rules.is_paid and not policy.is_dry:
        _resolve_sample(lookup.store, key, rules, FileCheck(rules, key, step))


def describe_shared_change(lookup: CacheLookup, key: str, policy: CallPolicy) -> str:
    """Describe the change to a shared file that the step's next run will find, or return ""."""
    rules = choose_file_rules(lookup, policy)
    check = FileCheck(rules, key, is_dry=True)
    _resolve_sample(lookup.store, key, rules, check)
    return check.change


def _resolve_sample(store: CacheStore, key: str, rules: FileRules, check: FileCheck) -> None:
    """Let ``check`` decide, if one file has outdated all results of all sampled items."""
    if rules.has_version:
        return
    sample = []
    shared: set[bytes] | None = None
    for row in _sample_rows(store, key):
        changed = _list_changed_paths(row, rules)
        if not (shared := changed if shared is None else shared & changed):
            return
        sample.append(CallResultKey(row.digest, row.origin))
    reader = CallResultReader(store, key)
    versions = [_list_outdated_results(reader, item, check) for item in sample]
    if versions and all(versions):
        check.resolve(versions[0])


def _list_changed_paths(row: AnswerRow, rules: FileRules) -> set[bytes]:
    """Return a result's changed paths, except those that only its item's lookup can judge."""
    return {
        state.path
        for state in row.files
        if state.role != FileRole.ITEM and os.path.exists(state.path) and has_changed(state)
        # The script's copy of a file can always have differed from that of the nodes.
        if rules.is_local or read_change_time_ns(state) // 10**6 >= row.stored_at_ms
    }


def _sample_rows(store: CacheStore, key: str) -> Iterator[AnswerRow]:
    """Yield some results, the newest first. Most runs need only the first one."""
    entries = [entry for entry in list_files(store, key) if ResultFileName.parse(entry.name)]
    entries.sort(key=lambda entry: call_results_age(entry.name))
    for entry in _spread(entries, SAMPLED_FILES):
        for file, index in read_indexes(store, [entry]):
            if index is None:
                continue
            for at in _spread(range(len(index.ids)), SAMPLED_ROWS):
                read = store.read_ranges({entry: [(index.offsets[at], index.sizes[at])]})
                row = file.decode(read[entry][0], index.ids[at]) if read else None
                if row is not None and not is_script_digest(row.digest):
                    yield row


def _spread(values: Sequence[T], count: int) -> Sequence[T]:
    """Return about ``count`` evenly spaced values, starting with the last."""
    return values[:: -max(1, len(values) // count)]


def _list_outdated_results(
    reader: CallResultReader, key: CallResultKey, check: FileCheck
) -> list[CachedCallResult]:
    """Return all results of an item, or [] if one of them can be current."""
    found: list[CachedCallResult] = []
    while len(found) < VERSIONS_MAX:
        [stored] = reader.find([replace(key, rejected=tuple(one.id for one in found))])
        if stored is None:
            return found
        if check.is_current(stored):
            break
        found.append(stored)
    return []
