"""Writes the data that a node is sent into the right store, unless the node must refuse it."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.dht.blocks.deletions import DeletedJobs
from map_reduce.dht.blocks.effects import UseDisk
from map_reduce.dht.blocks.store import BlockStore
from map_reduce.errors import MapReduceError, Refused
from map_reduce.messages import BlockRef, No, names

if TYPE_CHECKING:
    from map_reduce.dht.blocks.upload_cache import KeptParts


class BlockWriter(NamedTuple):
    """A node's stores. ``refuses`` and ``deletions`` are those of its repair."""

    store: BlockStore
    refuses: Callable[[BlockRef], No | None]
    deletions: DeletedJobs
    kept: KeptParts | None

    def store_of(self, name: str) -> BlockStore:
        return self.kept.store if self.kept and names.is_kept(name) else self.store

    def put_piece(self, ref: BlockRef, offset: int, data: bytes) -> Generator[UseDisk, Any, bool]:
        """Return whether the block is whole. Raises Refused."""
        missing_bytes = ref.size_bytes - offset
        return self.write(ref, missing_bytes, lambda store: store.put_piece(ref, offset, data))

    def write(
        self, ref: BlockRef, missing_bytes: int, put: Callable[[BlockStore], bool]
    ) -> Generator[UseDisk, Any, bool]:
        """Call ``put`` with the block's store, and return its result. Raises Refused."""
        store = self.store_of(ref.name)
        if self.kept:
            self.kept.prepare(ref, missing_bytes)
        if store is self.store and (refusal := self.refuses(ref)):
            raise Refused(refusal.reason)
        try:
            is_whole: bool = yield UseDisk(lambda: put(store))
        except (MapReduceError, OSError) as error:  # damaged data, or the disk is full
            raise Refused(f"piece not stored: {error}") from error
        if self.deletions.of(ref.name) is not None:  # deleted while it was written
            store.discard(ref.name)
        return is_whole
