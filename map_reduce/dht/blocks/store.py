"""Defines the interface of a node's block store, with an implementation in memory."""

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
from map_reduce.messages.names import NamesByJob, job_of
from map_reduce.system.files import discard_file

log = logging.getLogger("map_reduce.blocks.store")


class BlockStore(Protocol):
    """The blocks of one node. Safe to use from many threads."""

    def put_piece(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        """Store a piece; pieces come in any order and can repeat. True once the block is whole.

        Raises:
            BlockCorruptError: all bytes came and do not match ``ref.digest``; none are kept.
        """

    def adopt_file(self, ref: BlockRef, path: Path) -> None:
        """Take over a finished local file as a whole block, by moving it if possible."""

    def adopt_bytes(self, ref: BlockRef, data: bytes) -> None:
        """Store a whole block whose bytes need no check: they were made on this machine."""

    def bytes_in_memory(self, name: str) -> bytes | None:
        """Return a whole block if it is in memory; otherwise None."""

    def read(self, name: str, offset: int, length_bytes: int) -> tuple[bytes, int]:
        """Return a range of a whole block, cut at its end, and the block's size.

        Raises:
            BlockMissingError: there is no whole block of that name.
        """

    def path_of(self, name: str) -> Path | None:
        """Return the file of a whole block, or None if it has none."""

    def delete_prefix(self, prefix: str) -> int:
        """Delete every block, whole or not, whose name has this prefix; return how many."""

    def discard(self, name: str) -> None:
        """Delete one block if it exists."""

    def delete_if_damaged(self, name: str) -> BlockRef | None:
        """Check a whole block against its digest. If it is damaged, remove it, log it, and return
        its reference. Otherwise, or if there is no such block or digest, return None."""

    def refs(self) -> tuple[BlockRef, ...]:
        """Return the whole blocks that have a digest: all but adopted map outputs."""

    def ref_of(self, name: str) -> BlockRef | None:
        """Return the one of :meth:`refs` that has this name, or None."""

    def watch(self, changed: Callable[[str], None]) -> None:
        """Call ``changed`` with the name of each of :meth:`refs` that is added or removed from now
        on.

        It is called with a lock held: it must return at once and not use the store. Only one
        watcher.
        """

    def usage(self) -> tuple[int, int]:
        """Return the number of whole blocks, and their bytes."""

    def bytes_by_job(self) -> Counter[str]:
        """Return the total size of each job's whole blocks, by the job's id."""

    def close(self) -> None:
        """Release everything; delete the files of a store that was opened as temporary."""


def ignore_change(name: str) -> None:
    """Do nothing: the default callback of a store."""


def list_blocks(store: BlockStore, prefix: str) -> list[BlockRef]:
    """Return those of a store's ``refs`` whose names have this prefix. It looks at all of them."""
    return [ref for ref in store.refs() if ref.name.startswith(prefix)]


def has_digest(ref: BlockRef) -> bool:
    """Whether a stored block has a digest to compare its bytes with."""
    return ref.digest not in (b"", UNCHECKED)


class BlockStoreBase:
    """The base of the stores: it lists their whole blocks by name, and has their lock."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._refs: dict[str, BlockRef] = {}
        self._names = NamesByJob()  # of whole and partial blocks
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
            sizes[job_of(ref.name)] += ref.size_bytes
        return sizes

    def watch(self, changed: Callable[[str], None]) -> None:
        self._changed = changed

    def delete_prefix(self, prefix: str) -> int:
        with self._lock:
            names = self._names.beginning_with(prefix)
            for name in names:
                self._remove(name)
        return len(names)

    def discard(self, name: str) -> None:
        with self._lock:
            self._remove(name)

    def _remove(self, name: str) -> None:
        """Delete a block, whole or not, if it exists. Call with the lock held."""
        raise NotImplementedError


class MemoryBlockStore(BlockStoreBase):
    """A BlockStore that keeps whole and partly received blocks in dictionaries."""

    def __init__(self) -> None:
        super().__init__()
        self._whole: dict[str, bytes] = {}
        self._whole_bytes = 0
        self._partial_bytes = 0
        self._partial: dict[str, tuple[BlockRef, bytearray, ReceivedRanges]] = {}

    def put_piece(self, ref: BlockRef, offset: int, data: bytes) -> bool:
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
            _, buffer, pieces = entry
            pieces.add(offset, len(data))
            buffer[offset : offset + len(data)] = data
            if not pieces.complete:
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
        """A whole block, with or without a digest."""
        with self._lock:
            data = self._whole.get(name)
            return None if data is None else (self._refs[name], data)

    def knows(self, name: str) -> bool:
        """Whether the store has the block or a part of it."""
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
        """The memory that blocks use, partly received ones included."""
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
