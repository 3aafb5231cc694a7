"""Defines the interface of a node's block store, and an in-memory implementation."""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from map_reduce.dht.blocks.received_ranges import ReceivedRanges
from map_reduce.errors import BlockCorruptError, BlockMissingError
from map_reduce.messages import BlockRef
from map_reduce.messages.identifiers import (
    UNCHECKED,
    digest_of,
)
from map_reduce.messages.names import NamesByJob, get_job_id
from map_reduce.system.files import discard_file

log = logging.getLogger(__name__)


class BlockStore(Protocol):
    """Interface for the thread-safe storage of a node's blocks."""

    def put_chunk(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        """Store a chunk, and return whether the block is now complete.

        Chunks can be stored in any order, and more than once.

        Raises:
            BlockCorruptError: the complete block does not match ``ref.digest``, and was discarded.
        """

    def adopt_file(self, ref: BlockRef, path: Path) -> None:
        """Store a finished local file as a complete block, by moving the file if possible."""

    def adopt_bytes(self, ref: BlockRef, data: bytes) -> None:
        """Store a complete block without verifying it, because it was produced on this machine."""

    def bytes_in_memory(self, name: str) -> bytes | None:
        """Return a complete block's data if it is held in memory, or else None."""

    def read(self, name: str, offset: int, length_bytes: int) -> tuple[bytes, int]:
        """Return a byte range of a complete block, truncated at its end, and the block's size.

        Raises:
            BlockMissingError: there is no complete block with that name.
        """

    def path_of(self, name: str) -> Path | None:
        """Return the path of a complete block's file, or None if there is no such file."""

    def delete_prefix(self, prefix: str) -> int:
        """Delete all complete and partial blocks with this name prefix, and return their number."""

    def discard(self, name: str) -> None:
        """Delete a block if it exists."""

    def delete_if_damaged(self, name: str) -> BlockRef | None:
        """Verify a complete block, and remove and log it if it does not match its digest.

        Return the reference of the removed block. Return None if the block is intact, does not
        exist or has no digest.
        """

    def refs(self) -> tuple[BlockRef, ...]:
        """Return all complete blocks that have a digest, which excludes adopted map outputs."""

    def ref_of(self, name: str) -> BlockRef | None:
        """Return the reference of the named block if it is complete and has a digest, or None."""

    def watch(self, changed: Callable[[str], None]) -> None:
        """Register a callback that is called with a block's name when it is added or removed.

        Only the blocks that :meth:`refs` lists are reported.

        The callback runs with a lock held, so it must not block or use the store. A store supports
        only one callback.
        """

    def usage(self) -> tuple[int, int]:
        """Return the number of complete blocks, and their total size in bytes."""

    def bytes_by_job(self) -> Counter[str]:
        """Return the total size of each job's complete blocks, keyed by job id."""

    def close(self) -> None:
        """Release all resources, and delete the store's files if it is temporary."""


def ignore_change(name: str) -> None:
    """Do nothing. This is a block store's default change callback."""


def list_blocks(store: BlockStore, prefix: str) -> list[BlockRef]:
    """Return the blocks whose names start with ``prefix``. This scans the whole store."""
    return [ref for ref in store.refs() if ref.name.startswith(prefix)]


def has_digest(ref: BlockRef) -> bool:
    """Return whether a stored block has a digest that its data can be verified against."""
    return ref.digest not in (b"", UNCHECKED)


class BlockStoreBase:
    """Base class for block stores, which provides the lock and the index of blocks by name."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._refs: dict[str, BlockRef] = {}
        # The names of both complete and partially received blocks.
        self._names = NamesByJob()
        self._changed: Callable[[str], None] = ignore_change

    def refs(self) -> tuple[BlockRef, ...]:
        with self._lock:
            return tuple(ref for ref in self._refs.values() if ref.digest)

    def ref_of(self, name: str) -> BlockRef | None:
        with self._lock:
            ref = self._refs.get(name)
        return ref if ref is not None and ref.digest else None

    def bytes_by_job(self) -> Counter[str]:
        with self._lock:
            refs = list(self._refs.values())
        sizes: Counter[str] = Counter()
        for ref in refs:
            sizes[get_job_id(ref.name)] += ref.size_bytes
        return sizes

    def watch(self, changed: Callable[[str], None]) -> None:
        self._changed = changed

    def delete_prefix(self, prefix: str) -> int:
        with self._lock:
            names = self._names.starting_with(prefix)
            for name in names:
                self._remove(name)
        return len(names)

    def discard(self, name: str) -> None:
        with self._lock:
            self._remove(name)

    def _remove(self, name: str) -> None:
        """Delete a complete or partial block if it exists. The caller must hold the lock."""
        raise NotImplementedError


class MemoryBlockStore(BlockStoreBase):
    """A BlockStore that keeps complete and partially received blocks in memory."""

    def __init__(self) -> None:
        super().__init__()
        self._whole: dict[str, bytes] = {}
        self._whole_bytes = 0
        self._partial_bytes = 0
        self._partial: dict[str, tuple[BlockRef, bytearray, ReceivedRanges]] = {}

    def put_chunk(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        with self._lock:
            if ref.name in self._whole:
                return True
            entry = self._partial.get(ref.name)
            if entry is None or entry[0] != ref:
                self._forget_partial(ref.name)
                self._partial_bytes += ref.size_bytes
                entry = (ref, bytearray(ref.size_bytes), ReceivedRanges(ref.size_bytes))
                self._partial[ref.name] = entry
                self._names.add(ref.name)
            _, buffer, received = entry
            received.add(offset, len(data))
            buffer[offset : offset + len(data)] = data
            if not received.complete:
                return False
            self._forget_partial(ref.name)
            whole = bytes(buffer)
            if digest_of(whole) != ref.digest:
                raise BlockCorruptError(f"the bytes received for block {ref.name} are damaged")
            self._add(ref, whole)
            return True

    def adopt_file(self, ref: BlockRef, path: Path) -> None:
        self.adopt_bytes(ref, path.read_bytes())
        discard_file(path)

    def adopt_bytes(self, ref: BlockRef, data: bytes) -> None:
        with self._lock:
            self._remove(ref.name)
            self._add(ref, data)

    def bytes_in_memory(self, name: str) -> bytes | None:
        with self._lock:
            return self._whole.get(name)

    def read(self, name: str, offset: int, length_bytes: int) -> tuple[bytes, int]:
        with self._lock:
            whole = self._whole.get(name)
        if whole is None:
            raise BlockMissingError(f"there is no block {name} here")
        return whole[offset : offset + length_bytes], len(whole)

    def path_of(self, name: str) -> Path | None:
        return None

    def whole(self, name: str) -> tuple[BlockRef, bytes] | None:
        """Return a complete block's reference and data, even if it has no digest, or else None."""
        with self._lock:
            data = self._whole.get(name)
            return None if data is None else (self._refs[name], data)

    def has_block(self, name: str) -> bool:
        """Return whether the store has the block, either complete or partially received."""
        with self._lock:
            return name in self._whole or name in self._partial

    def delete_if_damaged(self, name: str) -> BlockRef | None:
        with self._lock:
            whole = self._whole.get(name)
            ref = self._refs.get(name)
        if whole is None or ref is None or not has_digest(ref) or digest_of(whole) == ref.digest:
            return None
        log.error("block %s in memory does not match its checksum and was deleted", name)
        with self._lock:
            if self._whole.get(name) is whole:
                self._remove(name)
        return ref

    def usage(self) -> tuple[int, int]:
        with self._lock:
            return len(self._whole), self._whole_bytes

    @property
    def held_bytes(self) -> int:
        """The number of bytes that all blocks occupy, including partially received blocks."""
        with self._lock:
            return self._whole_bytes + self._partial_bytes

    def _forget_partial(self, name: str) -> None:
        partial = self._partial.pop(name, None)
        if partial is not None:
            self._partial_bytes -= partial[0].size_bytes
            self._names.discard(name)

    def _add(self, ref: BlockRef, data: bytes) -> None:
        self._whole[ref.name] = data
        self._refs[ref.name] = ref
        self._whole_bytes += len(data)
        self._names.add(ref.name)
        if ref.digest:
            self._changed(ref.name)

    def _remove(self, name: str) -> None:
        self._forget_partial(name)
        whole = self._whole.pop(name, None)
        if whole is not None:
            self._whole_bytes -= len(whole)
            self._names.discard(name)
            if self._refs.pop(name).digest:
                self._changed(name)

    def close(self) -> None:
        with self._lock:
            self._whole.clear()
            self._refs.clear()
            self._names = NamesByJob()
            self._whole_bytes = self._partial_bytes = 0
            self._partial.clear()
