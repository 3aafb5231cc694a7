"""Simulate a disk, and the store of blocks that a process opens on it.

The disk outlives the process; half-received blocks do not. The store behaves like the one over a
real folder (``dht/blocks/store.py``), and a test compares the two.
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
    """A whole block on the disk: the expected block, and the stored bytes."""

    ref: BlockRef
    data: bytes

    @property
    def sound(self) -> bool:
        return digest_of(self.data) == self.ref.digest


class Disk:
    """The data that remains when a process ends.

    Attributes:
        changed: called with the name of each block that is added or removed.
        ends: jobs that were deleted, and whether completely.
    """

    def __init__(self, changed: Callable[[str], None]) -> None:
        self.files: dict[str, StoredBlock] = {}
        self.ends: dict[str, bool] = {}
        self.changed = changed
        self.records: dict[str, Held] = {}
        self.identity = 0  # of its replica of records
        self.set_aside = 0
        self.full = 0  # number of active faults that fill it
        self.slow = 0
        self.busy_until_us = 0

    def known(self) -> tuple[tuple[EndedJob, float], ...]:
        """See ``EndedJobs``, also for :meth:`add`."""
        return tuple((EndedJob(job_id, blocks), 0.0) for job_id, blocks in self.ends.items())

    def add(self, job: EndedJob) -> None:
        self.ends[job.job_id] = job.blocks or self.ends.get(job.job_id, False)

    def write(self, file: StoredBlock) -> None:
        self.files[file.ref.name] = file
        self.changed(file.ref.name)

    def remove(self, name: str) -> None:
        if self.files.pop(name, None) is not None:
            self.changed(name)

    def put_aside(self, name: str) -> None:
        self.set_aside += 1
        self.remove(name)

    def wipe(self) -> None:
        self.ends.clear()
        self.records.clear()
        self.identity = 0
        for name in list(self.files):
            self.remove(name)


class Store:
    """The blocks of one process, with the part of ``BlockStore`` that repair and readers use.

    Args:
        discards: called with the name of a block before it is discarded.
        checks: whether received blocks are checked; False in a mutant.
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
                disk.put_aside(name)

    def put_piece(self, ref: BlockRef, offset: int, data: bytes) -> bool:
        """Raises BlockCorruptError, ProtocolError, or OSError if the disk is full."""
        if ref.name in self._disk.files:
            return True
        if self._disk.full:
            raise OSError("no space left on device")
        entry = self._partial.get(ref.name)
        if entry is None or entry[0] != ref:
            entry = (ref, bytearray(ref.size_bytes), ReceivedRanges(ref.size_bytes))
            self._partial[ref.name] = entry
        _, buffer, pieces = entry
        pieces.add(offset, len(data))
        buffer[offset : offset + len(data)] = data
        if not pieces.complete:
            return False
        del self._partial[ref.name]
        file = StoredBlock(ref, bytes(buffer))
        if self._checks and not file.sound:
            raise BlockCorruptError(f"the bytes received for block {ref.name} are damaged")
        self._write(file)
        return True

    def adopt(self, ref: BlockRef, data: bytes) -> None:
        """Raises OSError if the disk is full."""
        if self._disk.full:
            raise OSError("no space left on device")
        self._write(StoredBlock(ref, data))

    def _write(self, file: StoredBlock) -> None:
        self._disk.write(file)
        self._changed(file.ref.name)

    def read(self, name: str, offset: int, length_bytes: int) -> tuple[bytes, int]:
        """Raises BlockMissingError."""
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
        """Set a damaged block aside, and return its reference."""
        file = self._disk.files.get(name)
        if file is None or file.sound:
            return None
        self._disk.put_aside(name)
        self._changed(name)
        return file.ref
