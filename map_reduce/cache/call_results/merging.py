"""Merges small result files into larger ones. Journals from earlier releases are never merged.

Any process can merge at any time, without a lock. The merged file is synced to disk before the
input files are deleted, so an interruption or a concurrent merge can only leave duplicates, which
readers ignore.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from map_reduce.cache.call_results.file_format import FileIndex, IndexRow, is_intact
from map_reduce.cache.call_results.files import FileBuilder, max_result_file_size, read_indexes
from map_reduce.cache.store import CacheStore
from map_reduce.messages.cache import CacheEntry, derive_key
from map_reduce.messages.entry_names import (
    ResultFileName,
    call_results_age,
    get_release_mark,
    holds_automatic_results,
)

log = logging.getLogger(__name__)

FAN_IN = 16
"""Number of files in a tier that triggers a merge, and the ratio of row counts between tiers."""

FINAL_ROWS, FINAL_BYTES = 1024, 1 << 20
"""Row count and size in bytes from which a result file is too large to be worth merging."""

MERGE_INPUTS_MAX = 2048

_Rows = list[tuple[IndexRow, memoryview]]


class Merger:
    """Merges the result files of one cache key. A full or unreachable cache is not an error."""

    def __init__(self, store: CacheStore, scratch: Path) -> None:
        self._store = store
        self._scratch = scratch

    def merge_tiers(self, entries: Sequence[CacheEntry]) -> int:
        """Merge each tier that has at least ``FAN_IN`` files, and return the number of merges."""
        bytes_max = max_result_file_size(self._store)
        tiers: defaultdict[int | None, list[CacheEntry]] = defaultdict(list)
        for entry in entries:
            tiers[_find_tier(entry, bytes_max)].append(entry)
        tiers.pop(None, None)
        batches = [
            batch
            for tier in tiers.values()
            if len(tier) >= FAN_IN
            for own in self._group_mergeable(tier)
            if len(own) >= FAN_IN
            for batch in _group_into_batches(own, bytes_max)
            if len(batch) > 1
        ]
        merges = 0
        # Stop at the first failure, which means a read-only cache or a concurrent merge.
        while merges < len(batches) and self.merge(batches[merges]):
            merges += 1
        return merges

    def _group_mergeable(self, entries: Sequence[CacheEntry]) -> Iterable[list[CacheEntry]]:
        """Group files by job name and kind.

        Users can clear the cache by name, and automatic results are evicted before paid ones.
        """
        groups: defaultdict[tuple[str, bool], list[CacheEntry]] = defaultdict(list)
        for entry, label in self._store.read_labels(entries).items():
            groups[label, holds_automatic_results(entry.name)].append(entry)
        return groups.values()

    def merge(self, entries: Sequence[CacheEntry]) -> bool:
        """Replace files with a single file of their intact results. Return True on success."""
        builder = FileBuilder()
        ids = set()
        parts = []
        for file, index in read_indexes(self._store, entries):
            if index is not None:
                if (rows := self._read_rows(file.entry, index)) is None:
                    continue
                builder.add_token_sets(index.token_sets)
                for described, data in rows:
                    if described.id not in ids:
                        ids.add(described.id)
                        builder.add(described, data)
            parts.append(file.entry)
        if len(parts) < 2:
            return False
        try:
            path, index_bytes = builder.write(self._scratch)
        except OSError as error:
            log.info("cannot merge cached call results: %s", error)
            return False
        names = [part.name for part in parts]
        mark = min(map(get_release_mark, names))
        name = ResultFileName(
            min(map(call_results_age, names)),
            len(builder),
            index_bytes,
            # The names are in row order, so equal file names imply equal contents.
            (mark + derive_key(*names))[:16],
            any(one.is_of_0_3 for one in map(ResultFileName.parse, names) if one),
            all(map(holds_automatic_results, names)),
        )
        return self._store.replace(parts, str(name), path)

    def _read_rows(self, entry: CacheEntry, index: FileIndex) -> _Rows | None:
        """Return the intact rows of a file, or None if the file no longer exists."""
        rows: _Rows = []
        ranges = {entry: [(0, entry.size_bytes)]}
        for best_copy in (False, True):
            if not (read := self._store.read_ranges(ranges, best_copy=best_copy)):
                return None
            whole = memoryview(read[entry][0])
            rows = [
                (described, data)
                for described, offset in zip(index.rows(), index.offsets, strict=True)
                if is_intact(data := whole[offset : offset + described.size_bytes])
            ]
            if len(rows) == len(index.ids):
                break
        return rows


def _find_tier(entry: CacheEntry, bytes_max: int) -> int | None:
    """Return a file's merge tier, or None if the file must not be merged."""
    if (name := ResultFileName.parse(entry.name)) is None:
        # This is a journal, and the release that wrote it might still be using it.
        return None
    size_bytes = entry.size_bytes
    if 2 * size_bytes > bytes_max or (name.rows >= FINAL_ROWS and size_bytes >= FINAL_BYTES):
        return None
    tier = 0
    rows = name.rows
    while rows := rows // FAN_IN:
        tier += 1
    return tier


def _group_into_batches(
    entries: Iterable[CacheEntry], bytes_max: int
) -> Iterator[list[CacheEntry]]:
    """Group files, from oldest to newest, into batches that each fit in one merged file."""
    batch: list[CacheEntry] = []
    size_bytes = 0
    for entry in sorted(entries, key=lambda entry: call_results_age(entry.name)):
        if batch and (size_bytes + entry.size_bytes > bytes_max or len(batch) >= MERGE_INPUTS_MAX):
            yield batch
            batch = []
            size_bytes = 0
        batch.append(entry)
        size_bytes += entry.size_bytes
    if batch:
        yield batch
