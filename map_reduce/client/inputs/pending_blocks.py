"""Collects the blocks of a job's input, so that many are stored in one round trip."""

from __future__ import annotations

import threading
from collections.abc import Callable

from map_reduce.dht.transport.threads import try_start_thread
from map_reduce.errors import Unreachable
from map_reduce.messages import LARGE_BYTES_MIN, BlockRef
from map_reduce.session.cluster import Session
from map_reduce.util.hints import format_mib, mentions_full_disk

WAITING_BYTES_MAX = 16 << 20
WAITING_BLOCKS_MAX = 256

UNCHECKED_BYTES_MAX = 1 << 20
"""So much of the input is read and stored while a node still checks the job's functions."""


class PendingBlocks:
    """Blocks that are stored by :meth:`flush` at the latest. A node in this process is no round
    trip away, so nothing waits for it."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._waiting: dict[BlockRef, bytes] = {}
        self._waiting_bytes = self._total_bytes = 0
        self._check: threading.Thread | None = None
        self._check_error: Exception | None = None
        self.uploaded_bytes = 0

    def begin_check(self, check: Callable[[], object]) -> None:
        """Run the check of the functions beside the storing. The other methods raise its error."""

        def run() -> None:
            try:
                check()
            except Exception as error:  # noqa: BLE001  it is raised in the submitting thread
                self._check_error = error

        if self._check is None:
            thread = threading.Thread(target=run, name="map-reduce-check", daemon=True)
            if not self._session.is_embedded and try_start_thread(thread):
                self._check = thread
            else:
                check()

    def await_check(self) -> None:
        """Return when the check has passed, if one was begun."""
        if self._check is not None:
            self._check.join()
        if self._check_error is not None:
            raise self._check_error

    def put(self, name: str, data: bytes) -> BlockRef:
        """Return the reference that the block will have. Raises as :meth:`flush`."""
        if self._session.is_embedded:
            return self._session.blocks.put(name, data)
        self._total_bytes += len(data)
        if self._total_bytes > UNCHECKED_BYTES_MAX or self._check_error is not None:
            self.await_check()
        ref = BlockRef(name, len(data), self._session.blocks.digest_of(data))
        self._waiting[ref] = data
        self._waiting_bytes += len(data)
        if self._waiting_bytes >= WAITING_BYTES_MAX or len(self._waiting) >= WAITING_BLOCKS_MAX:
            self.flush()
        return ref

    def flush(self) -> None:
        """Return when all blocks are acknowledged, and the check has passed.

        Raises:
            ClusterError: a block could not be stored.
            MapReduceError: the error of the check.
        """
        waiting = self._waiting
        self._waiting = {}
        self._waiting_bytes = 0
        if waiting:
            try:
                self._upload(waiting, self._total_bytes, are_functions=False)
            except Unreachable as error:
                if not mentions_full_disk(str(error)):
                    raise
                copies = min(self._session.cluster.replicas, len(self._session.last_members))
                raise Unreachable(
                    f"{error}\nThe part of the input that was read so far needs "
                    f"{format_mib(copies * self._total_bytes)} on the disks, copies included."
                ) from None
        self.await_check()

    def store_functions(self, ref: BlockRef, pickled: bytes) -> None:
        """Store the job's functions at once, since the check needs them. Raises ClusterError."""
        if self._session.is_embedded:
            self._session.blocks.put(ref.name, pickled, digest=ref.digest)
        else:
            self._upload({ref: pickled}, len(pickled), are_functions=True)

    def _upload(
        self, blocks: dict[BlockRef, bytes], total_bytes: int, *, are_functions: bool
    ) -> None:
        if total_bytes >= LARGE_BYTES_MIN:
            self.uploaded_bytes += self._session.uploads.store(blocks, are_functions=are_functions)
        else:
            self._session.blocks.put_all(blocks)
            self.uploaded_bytes += sum(ref.size_bytes for ref in blocks)
