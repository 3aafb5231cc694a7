"""Stops a step before it reuses a wrong call result, or repeats an outdated one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from map_reduce.cache.store import EntryOwner
from map_reduce.calls import CallPolicy
from map_reduce.client.cache.call_files import choose_file_rules
from map_reduce.client.cache.call_keys import CachedCalls
from map_reduce.client.cache.costly_functions import can_access_files
from map_reduce.client.cache.last_run import FeedRun, save_run_metadata
from map_reduce.client.cache.lookup import CacheLookup
from map_reduce.client.cache.outdated_work import format_clear_command, outdated_work_error
from map_reduce.client.cache.renamed_functions import CODE_DIGITS
from map_reduce.errors import ConfigError
from map_reduce.fingerprints.walk import SHARING_PART
from map_reduce.messages import CacheEntry, derive_key
from map_reduce.messages.entry_names import MADE_BY_NOTE, has_unrecorded_files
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
    if not (old := [entry for entry in entries if has_unrecorded_files(entry.name)]):
        return
    from map_reduce.migrations.wrong_call_results import iter_faults

    rules = choose_file_rules(lookup, policy)
    has_io = can_access_files([function])
    owner = EntryOwner(job_id, lookup.job_name)
    for fault, identity in iter_faults(function, [entry.name for entry in old], rules, has_io):
        note_key = derive_key("accepted results", key, *identity)
        code = note_key[:CODE_DIGITS]
        if code in lookup.cache.take_over:
            save_run_metadata(store, owner, note_key, MADE_BY_NOTE, fault)
        elif not store.find([note_key]):
            raise _wrong_results_error(lookup, old, name, fault, code)


def _check_command_state(lookup: CacheLookup, calls: CachedCalls, function: Any, name: str) -> None:
    """Raise ConfigError if the last run made its calls without an installed command's state."""
    last = calls.find_last_run(lookup.store, lookup.job_name)
    if last is None or last.has_command_state:
        return
    stored = lookup.store.find({calls.key, *last.keys})
    old = [entry for key in last.keys for entry in stored.get(key, ())]
    code = ""
    if calls.key in last.keys:
        # The key covers the state, unless a version replaces it. Inline calls have always seen it.
        code = derive_key("accepted command state", calls.key)[:CODE_DIGITS]
        has_version = calls.fingerprint.name is not None
        is_affected = has_version and not lookup.is_inline and code not in lookup.cache.take_over
    else:
        # If a part has changed, the calls would be repeated anyway.
        now = FeedRun.of(calls.feed).parts
        is_affected = calls.key not in stored and all(
            now.get(part) == digest for part, digest in last.parts.items() if part != SHARING_PART
        )
    if old and is_affected:
        from map_reduce.migrations.wrong_call_results import describe_missed_state

        if fault := describe_missed_state(function):
            raise _wrong_results_error(lookup, old, name, fault, code)


def _wrong_results_error(
    lookup: CacheLookup, old: Sequence[CacheEntry], name: str, fault: str, code: str
) -> ConfigError:
    """Return the error for old results. ``code`` is empty if this run cannot take them over."""
    # Jobs share their results, so these can be listed under other names.
    labels = sorted({*lookup.store.read_labels(old).values()}) or [lookup.job_name]
    commands = " and ".join(f"`{format_clear_command(lookup.session, one)}`" for one in labels)
    offer = (
        f'. To keep the results, pass options=Options(cache=Cache(take_over="{code}")) in one run, '
        "or --take-over in the shell"
    )
    return ConfigError(
        f"{name} has cached results that can be wrong, because {fault}. To make the calls again, "
        f"give the step a new version, or run {commands}, which deletes all results of that job"
        f"{offer if code else ''}"
    )
