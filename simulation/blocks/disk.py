"""A simulated disk, and the block store that a node process opens on it.

The disk outlives the process, but partially received blocks do not. The store behaves like the real
one (``dht/blocks/store.py``), and a test compares the two.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from map_reduce.dht.blocks.received_ranges import ReceivedRanges
from map_reduce.dht.blocks.store import ignore_change
from map_reduce.dht.records.paxos import Held
from map_reduce.errors import BlockCorruptError, BlockMissingError
from map_reduce.messages import BlockRef, EndedJob
from map_reduce.messages.identifiers import digest_of


class StoredBlock(NamedTuple):
    """A complete block on the disk: its reference, and the bytes that are actually stored."""

    ref: BlockRef
    data: bytes

    @property
    def sound(self) -> bool:
        """Whether the stored bytes match the block's digest."""
        return digest_of(self.data) == self.ref.digest


class Disk:
    """A node's persistent data, which survives the exit of its process.

    Attributes:
        changed: called with the name of each block that is added or removed.
        ends: maps the id of each deleted job to whether all of its blocks were deleted, rather than
            only the temporary ones.
    """

    def __init__(self, changed: Callable[[str], None]) -> None:
        self.files: dict[str, StoredBlock] = {}
        self.ends: dict[str, bool] = {}
        self.changed = changed
        self.records: dict[str, Held] = {}
        # The identity of the node's record replica, or 0 if none has been assigned.
        self.identity = 0
        # The number of damaged blocks that were quarantined.
        self.set_aside = 0
        # The numbers of active faults that make the disk full or slow.
        self.full = 0
        self.slow = 0
        self.busy_until_us = 0

    def known(self) -> tuple[tuple[EndedJob, float], ...]:
        """Return the deleted jobs. This method and :meth:`add` implement ``DeletionLog``."""
        return tuple((EndedJob(job_id, blocks), 0.0) for job_id, blocks in self.ends.items())

    def add(self, job: EndedJob) -> None:
        self.ends[job.job_id] = job.blocks or self.ends.get(job.job_id, False)

    def write(self, file: StoredBlock) -> None:
        self.files[file.ref.name] = file
        self.changed(file.ref.name)

    def remove(self, name: str) -> None:
        if self.files.pop(name, None) is not None:
            self.changed(name)

    def quarantine(self, name: str) -> None:
        self.set_aside += 1
        self.remove(name)

    def wipe(self) -> None:
        self.ends.clear()
        self.records.clear()
        self.identity = 0
        for name in list(self.files):
            self.remove(name)


class Store:
    """An in-memory block store with the ``BlockStore`` methods that repair and readers use.

    Args:
        discards: called with the name of a block before it is discarded.
        checks: whether to verify the digests of received blocks. Only a mutant passes False.
    """

    def __init__(
        self, disk: Disk, discards: Callable[[str], None] = ignore_change, *, checks: bool = True
    ) -> None:
        self._disk = disk
        self._checks = checks
        self._discards = discards
        self._changed: Callable[[str], None] = ignore_change
        self._partial: dict[str, tuple[BlockRef, bytearray, ReceivedRanges]] = {}
        for name, file in list(disk.files.items()):
            if len(file.data) != file.ref.size_bytes:
                disk.quarantine(name)

    def put_chunk(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        """Store a chunk, and return whether the block is now complete.

        Raises:
            BlockCorruptError: the complete block does not match its digest.
            ProtocolError: the chunk is invalid.
            OSError: the disk is full.
        """
        if ref.name in self._disk.files:
            return True
        if self._disk.full:
            raise OSError("no space left on device")
        entry = self._partial.get(ref.name)
        if entry is None or entry[0] != ref:
            entry = (ref, bytearray(ref.size_bytes), ReceivedRanges(ref.size_bytes))
            self._partial[ref.name] = entry
        _, buffer, received = entry
        received.add(offset, len(data))
        buffer[offset : offset + len(data)] = data
        if not received.complete:
            return False
        del self._partial[ref.name]
        file = StoredBlock(ref, bytes(buffer))
        if self._checks and not file.sound:
            raise BlockCorruptError(f"the bytes received for block {ref.name} are damaged")
        self._write(file)
        return True

    def adopt(self, ref: BlockRef, data: bytes) -> None:
        """Store a complete block without verifying it. Raises OSError if the disk is full."""
        if self._disk.full:
            raise OSError("no space left on device")
        self._write(StoredBlock(ref, data))

    def _write(self, file: StoredBlock) -> None:
        self._disk.write(file)
        self._changed(file.ref.name)

    def read(self, name: str, offset: int, length_bytes: int) -> tuple[bytes, int]:
        """Return a byte range of a block, and the block's size. Raises BlockMissingError."""
        file = self._disk.files.get(name)
        if file is None:
            raise BlockMissingError(f"there is no block {name} here")
        return file.data[offset : offset + length_bytes], len(file.data)

    def ref_of(self, name: str) -> BlockRef | None:
        file = self._disk.files.get(name)
        return None if file is None else file.ref

    def refs(self) -> tuple[BlockRef, ...]:
        return tuple(file.ref for file in self._disk.files.values())

    def watch(self, changed: Callable[[str], None]) -> None:
        self._changed = changed

    def discard(self, name: str) -> None:
        self._discards(name)
        self._delete(name)

    def delete_prefix(self, prefix: str) -> None:
        for name in [*self._disk.files, *self._partial]:
            if name.startswith(prefix):
                self._delete(name)

    def _delete(self, name: str) -> None:
        self._partial.pop(name, None)
        self._disk.remove(name)
        self._changed(name)

    def delete_if_damaged(self, name: str) -> BlockRef | None:
        """Quarantine a block and return its reference if it is damaged, else return None."""
        file = self._disk.files.get(name)
        if file is None or file.sound:
            return None
        self._disk.quarantine(name)
        self._changed(name)
        return file.ref
