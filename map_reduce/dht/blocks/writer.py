"""Decides whether a node accepts received data, and writes it to the appropriate store."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.dht.blocks.deletions import DeletedJobs
from map_reduce.dht.blocks.effects import UseDisk
from map_reduce.dht.blocks.store import BlockStore
from map_reduce.errors import MapReduceError, Refused
from map_reduce.messages import BlockRef, Rejected, names

if TYPE_CHECKING:
    from map_reduce.dht.blocks.upload_cache import UploadCache


class BlockWriter(NamedTuple):
    """Writes received blocks to a node's block store or upload cache.

    ``refuses`` and ``deletions`` come from the node's ``BlockRepair``.
    """

    store: BlockStore
    refuses: Callable[[BlockRef], Rejected | None]
    deletions: DeletedJobs
    kept: UploadCache | None

    def store_for_block(self, name: str) -> BlockStore:
        return self.kept.store if self.kept and names.is_cached_upload(name) else self.store

    def put_chunk(self, ref: BlockRef, offset: int, data: bytes) -> Generator[UseDisk, Any, bool]:
        """Store a chunk, and return whether the block is complete. Raises Refused on failure."""
        missing_bytes = ref.size_bytes - offset
        return self.write(ref, missing_bytes, lambda store: store.put_chunk(ref, offset, data))

    def write(
        self, ref: BlockRef, missing_bytes: int, put: Callable[[BlockStore], bool]
    ) -> Generator[UseDisk, Any, bool]:
        """Call ``put`` with the block's store, and return its result. Raises Refused on failure."""
        store = self.store_for_block(ref.name)
        if self.kept:
            self.kept.prepare(ref, missing_bytes)
        if store is self.store and (refusal := self.refuses(ref)):
            raise Refused(refusal.reason)
        try:
            is_whole: bool = yield UseDisk(lambda: put(store))
        except (MapReduceError, OSError) as error:
            # The data is corrupt, or the disk is full.
            raise Refused(f"piece not stored: {error}") from error
        # The block's job might have been deleted during the write.
        if self.deletions.of(ref.name) is not None:
            store.discard(ref.name)
        return is_whole
