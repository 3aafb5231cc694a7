"""Stops a paid step that would repeat its calls only because the project's folder has moved.

A path that is made from ``__file__`` is part of the step's key, like any other value. So a note
records the key under a fingerprint without such paths, which the moved project finds again.

The results cannot be taken over, because they record their files under the former paths.
"""

from __future__ import annotations

import os
from pathlib import PurePath
from typing import Any, NamedTuple

from map_reduce.cache.store import EntryOwner, find_results
from map_reduce.calls import CallPolicy
from map_reduce.client.cache.call_keys import CachedCalls
from map_reduce.client.cache.last_run import encode_name, load_run_metadata, save_run_metadata
from map_reduce.client.cache.lookup import CacheLookup
from map_reduce.client.cache.renamed_functions import CODE_DIGITS
from map_reduce.errors import ConfigError
from map_reduce.fingerprints import combine_parts
from map_reduce.fingerprints.walk import Walk
from map_reduce.messages import derive_key
from map_reduce.messages.entry_names import LAST_RUN_NOTE
from map_reduce.pickling.ownership import project_folder


class _Location(NamedTuple):
    """The stored note of a step: the key of its results, and where it has run."""

    key: str
    folder: bytes
    paths: list[set[str]]


class _WalkWithoutPaths(Walk):
    """A walk that omits absolute paths, and the project's folder inside other strings.

    Attributes:
        paths: digests of each omitted path, as it is and relative to the project's folder.
    """

    def __init__(self, folder: str) -> None:
        super().__init__()
        self.paths: list[set[str]] = []
        self._folders = os.path.realpath(folder), folder

    def digest(self, value: Any) -> bytes:
        if not (type(value) is str or issubclass(type(value), PurePath)):
            return super().digest(value)
        text = os.fspath(value)
        if os.path.isabs(text):
            starts = (one for one in self._folders if PurePath(one).anchor == PurePath(text).anchor)
            forms = text, *(os.path.relpath(text, start) for start in starts)
        elif inside := [one for one in self._folders if one in text]:
            forms = text, text.replace(inside[0], "")
        else:
            return super().digest(text)
        self.paths.append({derive_key(ascii(form)) for form in forms})
        return super().digest(os.sep)


def check_project_folder(
    lookup: CacheLookup,
    calls: CachedCalls,
    function: Any,
    policy: CallPolicy,
    name: str,
    job_id: str,
) -> None:
    """Raise ConfigError if a paid step has results from the project's former folder.

    Args:
        name: the step's name, for the message.
    """
    # A version has its own rule for a move (``renamed_functions.py``).
    if not policy.has_limits or policy.is_dry or calls.fingerprint.name is not None:
        return
    folder = os.path.normpath(project_folder())
    walk = _WalkWithoutPaths(folder)
    walk.add_roles({"function 1": function})
    key = derive_key("project folder", combine_parts({**calls.fingerprint.parts, **walk.finish()}))
    note = _Location(calls.key, encode_name(folder), walk.paths)
    if not walk.paths or (former := load_run_metadata(lookup.store, key, _Location)) == note:
        return
    code = derive_key(key, calls.key)[:CODE_DIGITS]
    if former and code not in lookup.cache.take_over and _has_moved(lookup, former, note):
        shown = former.folder.decode(errors="replace")
        raise ConfigError(
            f"{name} has cached results from the folder {shown!r}. "
            "They do not apply here, because the function uses an absolute path that has moved "
            "with the project. A step with call limits repeats them only with your consent. To "
            "reuse them, run the project in that folder. To make the calls again, add "
            f'take_over="{code}" to your Cache(…) for one run, or pass --take-over in the shell. '
            "Results survive later moves if the function uses only relative paths"
        )
    save_run_metadata(lookup.store, EntryOwner(job_id, lookup.job_name), key, LAST_RUN_NOTE, note)


def _has_moved(lookup: CacheLookup, former: _Location, note: _Location) -> bool:
    """Return whether only the former key has results, and each path has stayed or moved along."""
    if former.folder == note.folder or any(map(set.isdisjoint, former.paths, note.paths)):
        return False
    stored = find_results(lookup.store, {former.key, note.key})
    return former.key in stored and note.key not in stored
