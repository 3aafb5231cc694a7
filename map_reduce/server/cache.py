"""Opens a node's cache on first use, so that jobs without a cache do not import its modules.

This is why the functions in this module have local imports.
"""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from map_reduce.dht.blocks.service import Locate, RingBlocks
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import ConfigError
from map_reduce.server.configs import NodeConfig
from map_reduce.util.user_folders import cache_folder

if TYPE_CHECKING:
    from map_reduce.cache.ring_requests import CacheRequests
    from map_reduce.cache.store import (
        CacheStore,
        EntryOwner,
        EntryRanges,
        LastFailure,
        ManagedStore,
    )
    from map_reduce.messages import BlockRef
    from map_reduce.messages.cache import CacheEntry
    from map_reduce.scheduling.master.context import EndedStage
    from map_reduce.scheduling.runner.call_journals import CallJournals

GROUPS_MIN = 16
"""Minimum number of entry groups that must fit within a node's cache size limit."""


def open_folder_cache(config: NodeConfig, shared_folder: str = "") -> ManagedStore:
    """Open the cache in ``shared_folder`` if given, or else in the user's cache folder."""
    from map_reduce.cache.folder_store import FolderStore

    return FolderStore(Path(shared_folder or cache_folder()), config.cache_mb_max)


def open_shared_cache(folder: str) -> ManagedStore:
    """Open the cluster's shared cache folder for a client. Raises ConfigError if it is missing."""
    if not os.path.isdir(folder):
        raise ConfigError(
            f"this cluster keeps its cache in {folder} (MR_SHARED_CACHE_FOLDER), but this machine "
            "has no such folder. Create it on a file system that all nodes share, and run the "
            "script on a machine that can access it"
        )
    return open_folder_cache(NodeConfig.from_environment(), folder)


def open_ring_cache(
    requests: CacheRequests,
    peers: Peers,
    locate: Locate,
    blocks: RingBlocks,
    *,
    replicas: int,
    limit_mb: int | None = None,
) -> ManagedStore:
    """Open the cache that is stored in the ring. Only nodes pass a ``limit_mb``."""
    from map_reduce.cache.ring_store import GROUP_BYTES_MAX, RingStore

    group_bytes_max = GROUP_BYTES_MAX if limit_mb is None else (limit_mb << 20) // GROUPS_MIN
    return RingStore(
        requests,
        locate,
        reader=blocks,
        writer=RingBlocks(peers, locate, replicas=replicas, store_s_max=0.0),
        replicas=replicas,
        place="the cluster",
        group_bytes_max=min(GROUP_BYTES_MAX, group_bytes_max),
    )


def store_stage(cache: CacheStore, blocks: RingBlocks, scratch: Path, stage: EndedStage) -> None:
    """Store the output of a finished pipeline stage in the cache, on behalf of the job's master."""
    from map_reduce.cache.stages import StageStore
    from map_reduce.cache.store import EntryOwner

    output = (stage.end.parts, stage.end.samples)
    owner = EntryOwner(stage.job_id, stage.job_name)
    store = StageStore(cache, scratch, stage.secrets)
    store.put(stage.cached, stage.stored, output, blocks, owner, stage.is_wanted)


def lazy_journals(
    blocks: RingBlocks,
    list_blocks: Callable[[str], Iterable[BlockRef]],
    cache: CacheStore,
    scratch: Path,
) -> Callable[[], CallJournals]:
    """Return a function that opens the node's call journals on first use, and then reuses them."""

    @functools.cache
    def open_journals() -> CallJournals:
        from map_reduce.scheduling.runner.call_journals import CallJournals

        return CallJournals(blocks, list_blocks, cache, scratch)

    return open_journals


class LazyCache:
    """A ``CacheStore`` proxy that opens the underlying store on first use."""

    def __init__(self, open_store: Callable[[], CacheStore]) -> None:
        self._open_store = open_store
        self._store: CacheStore | None = None
        self._lock = threading.Lock()

    @property
    def last_failure(self) -> LastFailure:
        return self._get_store().last_failure

    def find(
        self, keys: Iterable[str], *, is_automatic: bool = False
    ) -> dict[str, list[CacheEntry]]:
        return self._get_store().find(keys, is_automatic=is_automatic)

    def fetch(self, entry: CacheEntry, path: Path) -> Path | None:
        return self._get_store().fetch(entry, path)

    def read(self, entry: CacheEntry) -> bytes | None:
        return self._get_store().read(entry)

    def put(self, key: str, name: str, path: Path, owner: EntryOwner) -> bool:
        return self._get_store().put(key, name, path, owner)

    def read_ranges(
        self, ranges: EntryRanges, *, best_copy: bool = False
    ) -> dict[CacheEntry, list[bytes]]:
        return self._get_store().read_ranges(ranges, best_copy=best_copy)

    def read_labels(self, entries: Sequence[CacheEntry]) -> dict[CacheEntry, str]:
        return self._get_store().read_labels(entries)

    def replace(self, parts: Sequence[CacheEntry], name: str, path: Path) -> bool:
        return self._get_store().replace(parts, name, path)

    def delete(self, entries: Sequence[CacheEntry]) -> None:
        self._get_store().delete(entries)

    def limit_bytes(self) -> int:
        return self._get_store().limit_bytes()

    def count_result_evictions(self) -> int:
        return self._get_store().count_result_evictions()

    def has_outdated(self) -> bool:
        return self._get_store().has_outdated()

    def list_full_disks(self) -> list[str]:
        return self._get_store().list_full_disks()

    def _get_store(self) -> CacheStore:
        with self._lock:
            if self._store is None:
                self._store = self._open_store()
            return self._store
