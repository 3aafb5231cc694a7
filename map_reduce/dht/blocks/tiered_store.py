"""Keeps a node's small blocks in memory, and all other blocks on disk.

A block's tier affects only speed. Worker processes need a file, so requesting a block's path
(:meth:`TieredBlockStore.path_of`) moves the block from memory to disk.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.dht.blocks.store import MemoryBlockStore, has_digest
from map_reduce.errors import BlockMissingError
from map_reduce.messages import BlockRef

SMALL_BYTES_MAX = 64 * 1024


class TieredBlockStore:
    """A disk store that keeps up to ``memory_bytes_max`` bytes of small blocks in memory."""

    def __init__(self, disk: DiskBlockStore, *, memory_bytes_max: int) -> None:
        self._memory = MemoryBlockStore()
        self._disk = disk
        self._memory_bytes_max = memory_bytes_max
        self._demotion = threading.Lock()

    def put_chunk(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        # All chunks of a block go to the tier that received its first chunk.
        with self._demotion:
            if not self._memory.has_block(ref.name):
                free_bytes = self._memory_bytes_max - self._memory.held_bytes
                small = ref.size_bytes <= min(SMALL_BYTES_MAX, free_bytes)
                if not small or self._disk.has_block(ref.name):
                    return self._disk.put_chunk(ref, offset, data)
            return self._memory.put_chunk(ref, offset, data)

    def adopt_file(self, ref: BlockRef, path: Path) -> None:
        self._disk.adopt_file(ref, path)

    def adopt_bytes(self, ref: BlockRef, data: bytes) -> None:
        with self._demotion:
            free_bytes = self._memory_bytes_max - self._memory.held_bytes
            if len(data) > min(SMALL_BYTES_MAX, free_bytes):
                self._disk.adopt_bytes(ref, data)
                return
            self._memory.adopt_bytes(ref, data)

    def bytes_in_memory(self, name: str) -> bytes | None:
        return self._memory.bytes_in_memory(name)

    def read(self, name: str, offset: int, length_bytes: int) -> tuple[bytes, int]:
        try:
            return self._memory.read(name, offset, length_bytes)
        except BlockMissingError:
            return self._disk.read(name, offset, length_bytes)

    def path_of(self, name: str) -> Path | None:
        with self._demotion:
            whole = self._memory.whole(name)
            if whole is not None:
                ref, data = whole
                if has_digest(ref):
                    self._disk.put_chunk(ref, 0, data)
                else:
                    self._disk.adopt_bytes(ref, data)
                self._memory.discard(name)
        return self._disk.path_of(name)

    def delete_prefix(self, prefix: str) -> int:
        with self._demotion:
            return self._memory.delete_prefix(prefix) + self._disk.delete_prefix(prefix)

    def discard(self, name: str) -> None:
        with self._demotion:
            self._memory.discard(name)
            self._disk.discard(name)

    def delete_if_damaged(self, name: str) -> BlockRef | None:
        return self._memory.delete_if_damaged(name) or self._disk.delete_if_damaged(name)

    def refs(self) -> tuple[BlockRef, ...]:
        # Hold the lock, so that a block that is moving to disk is listed exactly once.
        with self._demotion:
            return self._memory.refs() + self._disk.refs()

    def ref_of(self, name: str) -> BlockRef | None:
        with self._demotion:
            return self._memory.ref_of(name) or self._disk.ref_of(name)

    def watch(self, changed: Callable[[str], None]) -> None:
        self._memory.watch(changed)
        self._disk.watch(changed)

    def usage(self) -> tuple[int, int]:
        memory = self._memory.usage()
        disk = self._disk.usage()
        return memory[0] + disk[0], memory[1] + disk[1]

    def bytes_by_job(self) -> Counter[str]:
        with self._demotion:
            return self._memory.bytes_by_job() + self._disk.bytes_by_job()

    def close(self) -> None:
        self._memory.close()
        self._disk.close()
