"""Finds the cached outputs that a run must not reuse, from what the workers have recorded.

An entry or a stage is outdated if one of its files has changed. With ``Cache(per_item=True)``, an
entry is also unusable if another entry of the run contains one of its results by item.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence

from map_reduce.cache.store import CacheStore
from map_reduce.execution.cache.output_file import LENGTH_BYTES, OutputSummary, decode_summary
from map_reduce.fingerprints.file_states import MISSING, has_changed, is_same_file
from map_reduce.messages import CacheEntry
from map_reduce.messages.call_cache import FileState
from map_reduce.messages.entry_names import OutputName
from map_reduce.messages.identifiers import digest_of
from map_reduce.scheduling.runner.result_claims import IdSet

SHARED_RESULTS = "holding results that also belong to equal items in other input"


def describe_changed_file(state: FileState) -> str:
    return f"cached before {os.fsdecode(state.path)!r} changed"


def read_dependencies(
    store: CacheStore, entries: Iterable[CacheEntry]
) -> dict[CacheEntry, OutputSummary | None]:
    """Return the summary of each entry that has files or results by item, or None if it is gone."""
    names = ((entry, OutputName.parse(entry.name)) for entry in entries)
    return _fetch_summaries(store, [entry for entry, name in names if name and name.has_uses])


def _fetch_summaries(
    store: CacheStore, entries: Sequence[CacheEntry]
) -> dict[CacheEntry, OutputSummary | None]:
    """Read only the summaries of some entries. They are not verified, and lack any secrets."""
    ends = {entry: max(0, entry.size_bytes - LENGTH_BYTES) for entry in entries}
    lengths = store.read_ranges({entry: [(end, LENGTH_BYTES)] for entry, end in ends.items()})
    ranges = {
        entry: [(ends[entry] - length, length)]
        for entry, [data] in lengths.items()
        if (length := int.from_bytes(data, "big")) <= ends[entry]
    }
    found = store.read_ranges(ranges)
    return {entry: decode_summary(found[entry][0]) if entry in found else None for entry in entries}


class EntryCheck:
    """The result of checking the entries of one feed.

    Args:
        is_local: whether the workers see the same files as this process. Otherwise it ignores
            files in folders that it does not have, and the workers check all files again.

    Attributes:
        outdated: the reason why each entry is unusable, or "" if it cannot be read.
        checked: for each entry whose files need no further check, a digest of their states.
    """

    def __init__(self, store: CacheStore, entries: Iterable[CacheEntry], *, is_local: bool) -> None:
        self.outdated: dict[CacheEntry, str] = {}
        self.checked: dict[CacheEntry, bytes] = {}
        self._is_local = is_local
        self._unchanged: set[FileState] = set()
        self._summaries = read_dependencies(store, entries)
        self._in_use = IdSet()
        self._claimed: set[CacheEntry] = set()
        for entry, summary in self._summaries.items():
            if summary is None or (states := summary.list_states()) is None:
                self.outdated[entry] = ""
            elif changed := next(filter(self._has_changed, states), None):
                self.outdated[entry] = describe_changed_file(changed)
            elif is_local and states:
                self.checked[entry] = digest_of(summary.files)

    def claim_results(self, entries: Sequence[CacheEntry]) -> bool:
        """Reserve the results by item in some entries. Return False if another entry has one."""
        summaries = (self._summaries.get(entry) for entry in entries if entry not in self._claimed)
        ids = [result_id for one in filter(None, summaries) for result_id in one.result_ids]
        if any(result_id in self._in_use for result_id in ids):
            return False
        for result_id in ids:
            self._in_use.add(result_id)
        self._claimed.update(entries)
        return True

    def _has_changed(self, state: FileState) -> bool:
        if state in self._unchanged:
            return False
        if (self._is_local or os.path.isdir(_find_folder(state))) and has_changed(state):
            return True
        self._unchanged.add(state)
        return False


def name_few_files(reasons: Mapping[str, str]) -> dict[str, str]:
    """Return the reasons by key, with only the first changed file named if there are many."""
    distinct = [*dict.fromkeys(reasons.values())]
    if len(distinct) <= 3:
        return dict(reasons)
    return dict.fromkeys(reasons, f"{distinct[0]}, or another file did")


def find_stage_obstacle(states: Sequence[FileState] | None, *, is_local: bool) -> str | None:
    """Return why a stored stage must run again, which can be "", or None if it can be reused.

    No worker checks a reused stage. So on a cluster, this process must be sure that it sees the
    workers' files, and not copies. One file with the same timestamps shows that for its folder.
    """
    if states is None:
        return ""
    changed = next(filter(has_changed, states), None)
    if changed is not None:
        is_visible = is_local or os.path.isdir(_find_folder(changed))
        return describe_changed_file(changed) if is_visible else ""
    if is_local:
        return None
    shared: set[bytes] = set()
    for state in states:
        folder = _find_folder(state)
        if folder not in shared and state.stamp != MISSING and is_same_file(state):
            shared.add(folder)
    is_seen = (_find_folder(state) in shared or _normalize(state) in shared for state in states)
    return None if all(is_seen) else ""


def _normalize(state: FileState) -> bytes:
    return os.path.normpath(state.path)


def _find_folder(state: FileState) -> bytes:
    return os.path.dirname(_normalize(state)) or b"."
