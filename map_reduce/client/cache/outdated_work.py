"""Stops a run before it repeats costly work that an earlier epoch has cached.

This release cannot compute the keys of earlier epochs, so it cannot tell which job an outdated
entry belongs to. Any such entry therefore stops all costly work, until the user deletes it.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from map_reduce.errors import ConfigError
from map_reduce.session.cluster import Session
from map_reduce.system.shell import format_command
from map_reduce.util.user_folders import CACHE_VARIABLE, cache_folder


def check_outdated_work(session: Session, name_costly_work: Callable[[], str]) -> None:
    """Raise ConfigError if the cache has outdated entries, and the run has costly work.

    Args:
        name_costly_work: returns the name of a costly step that can run again, or "" if the run
            has none. It analyzes code, so it is called only if there are outdated entries.
    """
    session.check_usable()
    if session.cache.has_outdated() and (name := name_costly_work()):
        raise outdated_work_error(session, name)


def outdated_work_error(session: Session, name: str) -> ConfigError:
    """Return the error that asks for consent before the step ``name`` runs again."""
    return ConfigError(
        "the cache has outdated entries from an earlier release of map-reduce. They can hold "
        f"results that have been corrected since, so {name} cannot reuse them and might repeat "
        f"costly work. To accept that, run `{_format_clear_command(session)}`, and "
        "start this run again. The command keeps all results of steps with call limits. But such "
        "a step is called again if earlier steps now give it other items or batches, as with live "
        "data; calls_max= limits those calls"
    )


def _format_clear_command(session: Session) -> str:
    """Return a command that clears the outdated entries of the session's cache, in any shell."""
    words = ["map-reduce", "cache", "clear", "--outdated"]
    # A shared folder outlasts its cluster, as under Slurm, so it is named directly.
    shared = session.cluster.shared_cache_folder
    if not (session.is_embedded or shared):
        return format_command(words) + session.flags
    folder = Path(shared) if shared else cache_folder()
    # The script can have set the variable itself, in which case the user's shell does not have it.
    variables = {} if folder == cache_folder({}) else {CACHE_VARIABLE: str(folder)}
    return format_command([*words, "--scripts"], variables)
