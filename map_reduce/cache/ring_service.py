"""Handles cache requests on a node, and keeps the node's part of the cache within its limit."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from map_reduce.cache.folder_store import diagnose_folder
from map_reduce.cache.ring_eviction import list_ring_eviction_units
from map_reduce.cache.ring_index import CacheIndex
from map_reduce.cache.ring_requests import CacheRequests
from map_reduce.cache.store import FRACTION_AFTER_EVICTION, LastFailure
from map_reduce.dht.blocks.store import BlockStore, list_blocks
from map_reduce.errors import BlockMissingError
from map_reduce.messages import (
    CACHE_ROWS_MAX,
    CachedBlocks,
    CachedRanges,
    CacheGroups,
    CacheState,
    DeleteCached,
    DeleteCacheGroups,
    Done,
    EndedJob,
    FindCached,
    FindJournals,
    FindOutdated,
    GetCacheState,
    ListCacheGroups,
    Message,
    ReadCached,
    Rejected,
    names,
)
from map_reduce.messages.base import NOT_DECODABLE, json_decoder

log = logging.getLogger(__name__)

USES_FILE = "cache-uses.json"


class CacheService:
    """Serves and manages one node's part of the ring's cache.

    Args:
        delete: a function that deletes the local blocks of a job or group, and prevents them from
            being restored.
        shortage: a function that returns a message if the node's disk is nearly full.
        last_failure: a function that returns the node's latest failure to store an entry.
        shared_folder: the cluster's shared cache folder, or "".
        data_folder: the folder in which the times of last use are saved across restarts.
    """

    def __init__(
        self,
        store: BlockStore,
        requests: CacheRequests,
        *,
        delete: Callable[[EndedJob], None],
        shortage: Callable[[], str],
        last_failure: Callable[[], LastFailure],
        shared_folder: str,
        limit_mb: int,
        data_folder: Path | None,
    ) -> None:
        self._store = store
        self._requests = requests
        self._delete = delete
        self._shortage = shortage
        self._last_failure = last_failure
        self._shared_folder = shared_folder
        self._limit_mb = limit_mb
        self._uses_file = None if data_folder is None else data_folder / USES_FILE
        self._index = CacheIndex(store, self._load_access_times())
        self._saved_uses = 0
        # This is the highest eviction count that this node has seen.
        self._result_evictions = 0
        self.changed = self._index.changed

    def handlers(self) -> dict[type[Message], Callable[[Any], Message]]:
        """Return the handler for each type of cache request."""
        return {
            FindCached: lambda message: self._index.find(message, time.time()),
            FindJournals: self._find_journals,
            FindOutdated: self._find_outdated,
            ListCacheGroups: self._list_groups,
            DeleteCacheGroups: self._delete_groups,
            DeleteCached: self._delete_entries,
            ReadCached: self._read_ranges,
            GetCacheState: self._get_state,
        }

    def step(self) -> None:
        """Evict entries if needed, and save the times of last use. Only one thread calls this."""
        if self._index.size_bytes() > self._limit_mb << 20:
            self._evict()
        if self._saved_uses != self._index.uses:
            self._saved_uses = self._index.uses
            self._save_access_times()

    def _get_state(self, message: GetCacheState) -> CacheState:
        failure = ""
        age_s = 0.0
        if self._shared_folder:
            failure = diagnose_folder(Path(self._shared_folder), message.probe)
        last = self._last_failure()
        if last.reason and not failure:
            failure = last.reason
            age_s = time.monotonic() - last.at_s
        is_disk_short = bool(self._shortage())
        has_outdated = bool(self._index.list_outdated(0, 1))
        return CacheState(
            self._limit_mb, self._result_evictions, is_disk_short, failure, age_s, has_outdated
        )

    def _find_journals(self, message: FindJournals) -> CachedBlocks:
        rest = list_blocks(self._store, message.prefix)[message.skip :]
        return CachedBlocks(tuple(rest[:CACHE_ROWS_MAX]), len(rest) > CACHE_ROWS_MAX)

    def _find_outdated(self, message: FindOutdated) -> CachedBlocks:
        rest = self._index.list_outdated(message.skip, CACHE_ROWS_MAX + 1)
        return CachedBlocks(rest[:CACHE_ROWS_MAX], len(rest) > CACHE_ROWS_MAX)

    def _list_groups(self, message: ListCacheGroups) -> CacheGroups:
        rest = self._index.groups()[message.skip :]
        return CacheGroups(tuple(rest[:CACHE_ROWS_MAX]), len(rest) > CACHE_ROWS_MAX, self._limit_mb)

    def _delete_groups(self, message: DeleteCacheGroups) -> Message:
        if not all(map(names.is_cache_group, message.ids)):
            return Rejected("not all of these are groups of the cache")
        for id in message.ids:
            self._delete(EndedJob(id, blocks=True))
        return Done()

    def _delete_entries(self, message: DeleteCached) -> Message:
        if not all(map(names.parse_cache_entry, message.names)):
            return Rejected("not all of these are entries of the cache")
        self._result_evictions = max(self._result_evictions, message.result_evictions)
        for name in message.names:
            self._store.discard(name)
        return Done()

    def _read_ranges(self, message: ReadCached) -> Message:
        if not all(map(names.is_cache_block, message.names)):
            return Rejected("not all of these are blocks of the cache")
        parts: list[bytes | None] = []
        for name_index, offset, length_bytes in message.rows:
            try:
                parts.append(self._store.read(message.names[name_index], offset, length_bytes)[0])
            except (BlockMissingError, OSError):
                # The sender will try another node.
                parts.append(None)
        return CachedRanges(tuple(parts))

    def _evict(self) -> None:
        """Evict entries from all nodes, in the order that ``eviction_order.py`` defines."""
        replies = self._requests.groups().values()
        elsewhere = [group for pages in replies for page in pages for group in page.rows]
        counts = [state.result_evictions for state in self._requests.states().values()]
        next_count = max([self._result_evictions, *counts]) + 1
        now_s = time.time()
        used_bytes = self._index.size_bytes()
        units = list_ring_eviction_units(
            self._index.groups(), self._index.entries(), elsewhere, now_s
        )
        keeps_paid = units.is_excess_automatic(used_bytes - (self._limit_mb << 20))
        groups = []
        blocks = []
        for name, kind, _ in units.sort(now_s, used_bytes, keeps_paid=keeps_paid):
            if self._index.size_bytes() <= FRACTION_AFTER_EVICTION * (self._limit_mb << 20):
                break
            if names.is_cache_group(name):
                self._delete(EndedJob(name, blocks=True))
                groups.append(name)
            else:
                if kind == "answers":
                    self._result_evictions = max(self._result_evictions, next_count)
                self._store.discard(name)
                blocks.append(name)
        self._requests.delete_entries(blocks, self._result_evictions)
        self._requests.delete(groups)
        log.info("evicted %d groups and %d single entries from the cache", len(groups), len(blocks))

    def _load_access_times(self) -> dict[str, float]:
        if self._uses_file is None:
            return {}
        try:
            return json_decoder(dict[str, float]).decode(self._uses_file.read_bytes())
        except (OSError, *NOT_DECODABLE):
            # Without saved times, each group counts as last used when it was stored.
            return {}

    def _save_access_times(self) -> None:
        if self._uses_file is None:
            return
        uses = {group.id: group.used_at_s for group in self._index.groups()}
        new = self._uses_file.with_suffix(".new")
        try:
            new.write_bytes(msgspec.json.encode(uses))
            new.replace(self._uses_file)
        except OSError as error:
            log.info("cannot record when the cache was used: %s", error)
