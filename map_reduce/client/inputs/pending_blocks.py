"""Buffers the blocks of a job's input, so that many can be uploaded in one round trip."""

from __future__ import annotations

import threading
from collections.abc import Callable

from map_reduce.dht.transport.threads import try_start_thread
from map_reduce.errors import Unreachable
from map_reduce.messages import LARGE_BYTES_MIN, BlockRef
from map_reduce.session.cluster import Session
from map_reduce.util.hints import format_mib, mentions_full_disk

WAITING_BYTES_MAX = 16 << 20
BUFFERED_BLOCKS_MAX = 256

UNCHECKED_BYTES_MAX = 1 << 20
"""Maximum amount of input to read and store while a node is still checking the job's functions."""


class PendingBlocks:
    """A write buffer for input blocks, which are stored by :meth:`flush` at the latest.

    Blocks for an embedded node are stored immediately, because that takes no round trip.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._waiting: dict[BlockRef, bytes] = {}
        self._waiting_bytes = self._total_bytes = 0
        self._check: threading.Thread | None = None
        self._check_error: Exception | None = None
        self.uploaded_bytes = 0

    def start_check(self, check: Callable[[], object]) -> None:
        """Start checking the job's functions, concurrently with the upload if possible.

        If a concurrent check fails, the other methods raise its error.
        """

        def run() -> None:
            try:
                check()
            except Exception as error:  # noqa: BLE001  re-raised in the submitting thread
                self._check_error = error

        if self._check is None:
            thread = threading.Thread(target=run, name="map-reduce-check", daemon=True)
            if not self._session.is_embedded and try_start_thread(thread):
                self._check = thread
            else:
                check()

    def await_check(self) -> None:
        """Wait for the function check, if one was started, and raise its error if it failed."""
        if self._check is not None:
            self._check.join()
        if self._check_error is not None:
            raise self._check_error

    def put(self, name: str, data: bytes) -> BlockRef:
        """Queue a block for upload and return its reference. Raises the errors of :meth:`flush`."""
        if self._session.is_embedded:
            return self._session.blocks.put(name, data)
        self._total_bytes += len(data)
        if self._total_bytes > UNCHECKED_BYTES_MAX or self._check_error is not None:
            self.await_check()
        ref = BlockRef(name, len(data), self._session.blocks.digest_of(data))
        self._waiting[ref] = data
        self._waiting_bytes += len(data)
        if self._waiting_bytes >= WAITING_BYTES_MAX or len(self._waiting) >= BUFFERED_BLOCKS_MAX:
            self.flush()
        return ref

    def flush(self) -> None:
        """Upload all buffered blocks, and wait for the function check to pass.

        Raises:
            ClusterError: a block could not be stored.
            MapReduceError: the function check failed.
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
        """Store the functions immediately, since the check needs them. Raises ClusterError."""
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
