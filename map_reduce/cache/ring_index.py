"""Indexes the cache blocks that one node of a ring stores, by key and by group."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice

from map_reduce.cache.store import LABEL_BYTES_MAX
from map_reduce.dht.blocks.store import BlockStore
from map_reduce.errors import BlockMissingError
from map_reduce.messages import (
    CACHE_ROWS_MAX,
    BlockRef,
    CachedBlocks,
    CacheGroup,
    FindCached,
    names,
)
from map_reduce.messages.entry_names import entry_kind, is_use_record
from map_reduce.messages.epoch import is_outdated

DISK_BLOCK_BYTES = 4096


@dataclass
class _Group:
    blocks: int = 0
    entries: int = 0
    result_files: int = 0
    automatic_files: int = 0
    outdated_entries: int = 0
    outdated_bytes: int = 0
    size_bytes: int = 0
    used_at_s: float = 0.0
    label: str = ""

    def count_entry(self, ref: BlockRef, entry: names.CacheEntryName, sign: int) -> None:
        kind = entry_kind(entry.name)
        entries = sign * (not is_use_record(entry.name))
        self.entries += entries
        if is_outdated(entry.key, entry.name):
            self.outdated_entries += entries
            self.outdated_bytes += sign * disk_bytes(ref)
        self.result_files += sign * (kind == "answers")
        self.automatic_files += sign * (kind == "automatic")


def disk_bytes(ref: BlockRef) -> int:
    """Return the disk space that a block occupies."""
    return max(1, -(-ref.size_bytes // DISK_BLOCK_BYTES)) * DISK_BLOCK_BYTES


class CacheIndex:
    """An index of the cache blocks in a node's block store. Thread-safe.

    Args:
        used_at_s: the time of each group's last use, as saved before the node restarted.
    """

    def __init__(self, store: BlockStore, used_at_s: Mapping[str, float]) -> None:
        self._store = store
        self._used_before = used_at_s
        self._lock = threading.Lock()
        self._changed = deque(ref.name for ref in store.refs() if names.is_cache_block(ref.name))
        self._refs: dict[str, BlockRef] = {}
        self._keys: dict[str, dict[str, names.CacheEntryName]] = {}
        self._groups: dict[str, _Group] = {}
        self._outdated: dict[str, BlockRef] = {}
        self._size_bytes = 0
        self.uses = 0
        """Number of lookups that found at least one entry."""

    def changed(self, name: str) -> None:
        """Record that a block was added or removed.

        This method returns immediately, and does not access the store.
        """
        if names.is_cache_block(name):
            self._changed.append(name)

    def find(self, message: FindCached, now_s: float) -> CachedBlocks:
        """Return the latest block of each entry under the requested keys, and record their use."""
        with self._lock_and_refresh():
            latest = (ref for key in message.keys for ref in self._list_latest_blocks(key))
            refs = tuple(islice(latest, message.skip, message.skip + CACHE_ROWS_MAX + 1))
            for ref in refs:
                group = self._groups[names.get_job_id(ref.name)]
                if group.automatic_files or not message.is_automatic:
                    group.used_at_s = now_s
            self.uses += bool(refs)
        return CachedBlocks(refs[:CACHE_ROWS_MAX], more=len(refs) > CACHE_ROWS_MAX)

    def groups(self) -> list[CacheGroup]:
        """Return a summary of this node's part of each group."""
        with self._lock_and_refresh():
            return [
                CacheGroup(
                    id,
                    group.label,
                    group.entries,
                    group.size_bytes,
                    group.used_at_s,
                    group.result_files,
                    group.automatic_files,
                    group.outdated_entries,
                    group.outdated_bytes,
                )
                for id, group in self._groups.items()
            ]

    def entries(self) -> list[tuple[BlockRef, names.CacheEntryName]]:
        """Return the block and the parsed name of each entry that this node stores."""
        with self._lock_and_refresh():
            blocks = (
                pair
                for entries_by_block in self._keys.values()
                for pair in entries_by_block.items()
            )
            return [(self._refs[block], entry) for block, entry in blocks]

    def list_outdated(self, skip: int, count: int) -> tuple[BlockRef, ...]:
        """Return up to ``count`` blocks with entries of earlier epochs."""
        with self._lock_and_refresh():
            return tuple(islice(self._outdated.values(), skip, skip + count))

    def size_bytes(self) -> int:
        """Return the disk space that the cache blocks occupy on this node."""
        with self._lock_and_refresh():
            return self._size_bytes

    def _list_latest_blocks(self, key: str) -> Iterator[BlockRef]:
        entries = sorted((entry, block) for block, entry in self._keys.get(key, {}).items())
        latest = {entry.name: block for entry, block in entries}
        return (self._refs[block] for block in latest.values())

    @contextmanager
    def _lock_and_refresh(self) -> Iterator[None]:
        with self._lock:
            while self._changed:
                name = self._changed.popleft()
                known = self._refs.get(name)
                stored = self._store.ref_of(name)
                if known is not None and known != stored:
                    self._remove(known)
                if stored is not None and known != stored:
                    self._add(stored)
            yield

    def _add(self, ref: BlockRef) -> None:
        id = names.get_job_id(ref.name)
        group = self._groups.setdefault(id, _Group(used_at_s=self._used_before.get(id, 0.0)))
        self._refs[ref.name] = ref
        self._count(group, ref, +1)
        if entry := names.parse_cache_entry(ref.name):
            self._keys.setdefault(entry.key, {})[ref.name] = entry
            group.count_entry(ref, entry, +1)
            if is_outdated(entry.key, entry.name):
                self._outdated[ref.name] = ref
            group.used_at_s = max(group.used_at_s, entry.stored_at_us / 1e6)
        else:
            group.label = self._read_label(ref.name)

    def _remove(self, ref: BlockRef) -> None:
        id = names.get_job_id(ref.name)
        group = self._groups[id]
        del self._refs[ref.name]
        self._count(group, ref, -1)
        if entry := names.parse_cache_entry(ref.name):
            group.count_entry(ref, entry, -1)
            self._outdated.pop(ref.name, None)
            del self._keys[entry.key][ref.name]
            if not self._keys[entry.key]:
                del self._keys[entry.key]
        if not group.blocks:
            del self._groups[id]

    def _count(self, group: _Group, ref: BlockRef, sign: int) -> None:
        group.blocks += sign
        group.size_bytes += sign * disk_bytes(ref)
        self._size_bytes += sign * disk_bytes(ref)

    def _read_label(self, name: str) -> str:
        try:
            return self._store.read(name, 0, LABEL_BYTES_MAX)[0].decode(errors="replace")
        except (BlockMissingError, OSError):
            # Other nodes have copies of the label.
            return ""
