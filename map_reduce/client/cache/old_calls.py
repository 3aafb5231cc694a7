"""Stops a step before it reuses a wrong call result, or repeats an outdated one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from map_reduce.cache.store import EntryOwner
from map_reduce.calls import CallPolicy
from map_reduce.client.cache.call_keys import CachedCalls
from map_reduce.client.cache.last_run import FeedRun, save_run_metadata
from map_reduce.client.cache.lookup import CacheLookup
from map_reduce.client.cache.moved_project import check_project_folder
from map_reduce.client.cache.outdated_work import outdated_work_error
from map_reduce.client.cache.renamed_functions import CODE_DIGITS
from map_reduce.errors import ConfigError
from map_reduce.fingerprints.walk import SHARING_PART
from map_reduce.messages import CacheEntry, derive_key
from map_reduce.messages.entry_names import MADE_BY_NOTE, has_old_call_results, has_unrecorded_files
from map_reduce.messages.epoch import is_outdated
from map_reduce.shipping.script import running_commands


def check_old_calls(
    lookup: CacheLookup,
    calls: CachedCalls,
    function: Any,
    policy: CallPolicy,
    name: str,
    job_id: str,
) -> None:
    """Raise ConfigError if the old results under a function's key need a decision by the user.

    Args:
        name: the step's name, for the message.
    """
    store = lookup.store
    key = calls.key
    entries = store.find([key]).get(key, ())
    # A run without call limits has stored these results by item.
    if any(is_outdated(key, entry.name) for entry in entries):
        raise outdated_work_error(lookup.session, name)
    if running_commands():
        _check_command_state(lookup, calls, function, name)
    unrecorded = [entry for entry in entries if has_unrecorded_files(entry.name)]
    # This walks the function again, so it is skipped once this release has stored all results.
    if unrecorded or not entries:
        check_project_folder(lookup, calls, function, policy, name, job_id)
    if not unrecorded:
        return
    from map_reduce.migrations import wrong_call_results

    def check(old: Sequence[CacheEntry], fault: str, note_key: str) -> None:
        is_open = old and fault and not store.find([note_key])
        if is_open and _apply_choice(lookup, old, name, fault, note_key):
            owner = EntryOwner(job_id, lookup.job_name)
            save_run_metadata(store, owner, note_key, MADE_BY_NOTE, fault)

    # A version keeps results, and declared files were the documented way to track them.
    if not (policy.version is not None or lookup.cache.version is not None or lookup.cache.files):
        fault = wrong_call_results.describe_unrecorded_files(function)
        check(unrecorded, fault, derive_key("accepted files", key))
    old = [entry for entry in store.find([key]).get(key, ()) if has_old_call_results(entry.name)]
    fault = wrong_call_results.describe_constant_test(function)
    check(old, fault, derive_key("accepted results", key))


def _check_command_state(lookup: CacheLookup, calls: CachedCalls, function: Any, name: str) -> None:
    """Raise ConfigError if the last run made its calls without an installed command's state."""
    last = calls.find_last_run(lookup.store, lookup.job_name)
    if last is None or last.has_command_state:
        return
    stored = lookup.store.find({calls.key, *last.keys})
    old = [entry for key in last.keys for entry in stored.get(key, ())]
    if can_keep := calls.key in last.keys:
        # The key covers the state, unless a version replaces it. Inline calls have always seen it.
        has_version = calls.fingerprint.name is not None
        is_affected = has_version and not lookup.is_inline
    else:
        # If a part has changed, the calls would be repeated anyway.
        now = FeedRun.of(calls.feed).parts
        is_affected = calls.key not in stored and all(
            now.get(part) == digest for part, digest in last.parts.items() if part != SHARING_PART
        )
    if old and is_affected:
        from map_reduce.migrations.wrong_call_results import describe_missed_state

        if fault := describe_missed_state(function):
            digest = derive_key("accepted command state", calls.key)
            _apply_choice(lookup, old, name, fault, digest, can_keep=can_keep)


def _apply_choice(
    lookup: CacheLookup,
    old: Sequence[CacheEntry],
    name: str,
    fault: str,
    digest: str,
    *,
    can_keep: bool = True,
) -> bool:
    """Return True if the user keeps old results. Delete them if the user wants new calls.

    Args:
        digest: the source of the ``take_over`` codes.

    Raises:
        ConfigError: the user has not chosen yet.
    """
    keep, repeat = digest[:CODE_DIGITS], digest[-CODE_DIGITS:]
    if repeat in lookup.cache.take_over:
        lookup.store.delete(old)
        return False
    if can_keep and keep in lookup.cache.take_over:
        return True
    keeping = f'To keep them, add take_over="{keep}" to your Cache(…) for one run. '
    raise ConfigError(
        f"{name} has cached results that can be wrong, because {fault}. "
        f"{keeping if can_keep else ''}To delete this step's results and make its calls again, add "
        f'take_over="{repeat}" to your Cache(…). In the shell, the flag is --take-over'
    )
