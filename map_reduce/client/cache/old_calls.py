"""Stops a step with call limits before it reuses a wrong result, or repeats an outdated one."""

from __future__ import annotations

from typing import Any

from map_reduce.cache.store import EntryOwner
from map_reduce.client.cache.last_run import save_run_metadata
from map_reduce.client.cache.lookup import CacheLookup
from map_reduce.client.cache.outdated_work import format_clear_command, outdated_work_error
from map_reduce.client.cache.renamed_functions import CODE_DIGITS
from map_reduce.errors import ConfigError
from map_reduce.messages import derive_key
from map_reduce.messages.entry_names import MADE_BY_NOTE, has_old_call_results
from map_reduce.messages.epoch import is_outdated


def check_old_calls(lookup: CacheLookup, key: str, function: Any, name: str, job_id: str) -> None:
    """Raise ConfigError if the old results under a function's key need a decision by the user.

    Args:
        name: the step's name, for the message.
    """
    store = lookup.store
    entries = store.find([key]).get(key, ())
    # A run without call limits has stored these results by item.
    if any(is_outdated(key, entry.name) for entry in entries):
        raise outdated_work_error(lookup.session, name)
    if not (old := [entry for entry in entries if has_old_call_results(entry.name)]):
        return
    from map_reduce.migrations.wrong_call_results import describe_fault

    note_key = derive_key("accepted results", key)
    if not (fault := describe_fault(function)) or store.find([note_key]):
        return
    code = note_key[:CODE_DIGITS]
    if code in lookup.cache.take_over:
        save_run_metadata(store, EntryOwner(job_id, lookup.job_name), note_key, MADE_BY_NOTE, fault)
        return
    # Jobs share their results, so these can be listed under other names.
    labels = sorted({*store.read_labels(old).values()}) or [lookup.job_name]
    commands = " and ".join(f"`{format_clear_command(lookup.session, one)}`" for one in labels)
    raise ConfigError(
        f"{name} has cached results that can be wrong, because {fault}. To make the calls again, "
        f"give the step a new version, or run {commands}, which deletes all results of that job. "
        f'To keep the results, pass options=Options(cache=Cache(take_over="{code}")) in one run, '
        "or --take-over in the shell"
    )
