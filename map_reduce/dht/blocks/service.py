"""Stores and reads blocks on the ring, on behalf of a client or a node.

A block is acknowledged once a majority of its replica group has verified its digest and stored it.
A reader fetches the block from any replica that responds, and verifies the digest again. Compressed
blocks are stored and transferred unchanged, and are decompressed for the reader.

If several nodes have just died, no majority can respond until the ring has dropped them. Writes are
therefore retried for a while, each time with the current replica group.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

from map_reduce.dht.blocks.client_transfer import BULK_TIMEOUT_S, OutgoingBlock, Upload, download
from map_reduce.dht.blocks.disk_store import digest_of_file
from map_reduce.dht.blocks.effects import (
    AdoptBlock,
    BlockProcedure,
    LoadPiece,
    NotifyFirstCopy,
    StorePiece,
    Throttle,
    TransferEffect,
    UseLocalCopy,
)
from map_reduce.dht.blocks.store import BlockStore
from map_reduce.dht.blocks.transfer import read, read_local_copy, store
from map_reduce.dht.ring.placement import BlockPlacement, replica_group
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.errors import BlockCorruptError, BlockMissingError, Refused, Unreachable
from map_reduce.messages import BULK, BlockRef
from map_reduce.messages.identifiers import UNCHECKED, Identifier, Member, digest_of, identifier_of
from map_reduce.system.files import DELETABLE, delete_file, discard_file
from map_reduce.util.compression import decompress, decompress_file
from map_reduce.util.scratch import copy_file

T = TypeVar("T")

log = logging.getLogger(__name__)

STORE_S_MAX = 20.0
"""Time limit for retrying a block write.

It is several times longer than the ring takes to declare a node dead.
"""

STORE_RETRY_S = 0.5

FirstCopyCallback = Callable[[BlockRef, Member], object]
"""Callback for a block's first stored copy. It receives the block and the node that holds it.

It runs before the block is sent to other nodes.

On a client, it is called only for a job's specification. If the write is retried, the callback can
be called again.
"""

Locate = Callable[[Identifier], tuple[Member, ...]]
"""A callable that returns the owner of a ring position, followed by the owner's successors."""


class RingBlocks:
    """Stores and reads replicated blocks for a node, or for a client if ``store`` is None.

    Args:
        replicas: the number of copies to keep, if the ring has enough members.
        balancer: chooses among a block's candidate names.
        alone: whether the blocks never leave this machine and do not outlive this process. If so,
            their digests are neither computed nor verified.
        store_s_max: seconds after which a failing write is no longer retried.
    """

    def __init__(
        self,
        peers: Peers,
        locate: Locate,
        *,
        replicas: int,
        store: BlockStore | None = None,
        balancer: BlockBalancer | None = None,
        alone: bool = False,
        store_s_max: float = STORE_S_MAX,
    ) -> None:
        self._peers = peers
        self._locate = locate
        self._replicas = replicas
        self._store = store
        self._balancer = balancer
        self._alone = alone
        self._store_s_max = store_s_max
        self._closing = threading.Event()

    def choose(self, names: Sequence[str], size_bytes: int) -> str:
        """Choose which of the candidate names to use for a block of this size."""
        return names[0] if self._balancer is None else self._balancer.choose(names, size_bytes)

    def digest_of(self, data: bytes) -> bytes:
        """Return the digest of a block's data, or a placeholder if digests are disabled."""
        return UNCHECKED if self._alone else digest_of(data)

    def digest_of_file(self, path: Path) -> bytes:
        """Like :meth:`digest_of`, but for a file's contents."""
        return UNCHECKED if self._alone else digest_of_file(path)

    def put(
        self,
        name: str,
        data: bytes,
        on_first_copy: FirstCopyCallback = lambda ref, member: None,
        *,
        begins: Member | None = None,
        digest: bytes = b"",
    ) -> BlockRef:
        """Store data as a block with the given name, and return its reference.

        If the data is a job's specification, ``begins`` is the node on which a client would like
        to start the job. ``digest`` is the data's digest, if it is already known.

        Raises:
            ClusterError: no majority of the replica group acknowledged the block within 20 seconds.
                The message lists the nodes and their responses.
        """
        ref = BlockRef(name, len(data), digest or self.digest_of(data))
        me = self._peers.me if self._alone else None
        self._put(ref, _MemoryBuffer(data), me, on_first_copy, begins=begins)
        return ref

    def put_all(
        self,
        blocks: Mapping[BlockRef, bytes],
        holders: Mapping[BlockRef, Sequence[Member]] | None = None,
    ) -> None:
        """Upload blocks from a client in one round trip, skipping nodes listed in ``holders``.

        Raises the same errors as :meth:`put`.
        """
        self._upload({ref: _MemoryBuffer(data) for ref, data in blocks.items()}, holders or {})

    def put_file(self, ref: BlockRef, path: Path) -> None:
        """Store a finished file as a block, and delete the file. See :meth:`put` for errors."""
        try:
            self._put(ref, _FileBuffer(path), self._peers.me if self._store is not None else None)
        finally:
            discard_file(path)

    def put_copy(self, ref: BlockRef, path: Path) -> None:
        """Store a file's contents as a block, and keep the file. See :meth:`put` for errors."""
        self._put(ref, _FileBuffer(path), None)

    def close(self) -> None:
        """Stop retrying failed writes."""
        self._closing.set()

    def _put(
        self,
        ref: BlockRef,
        buffer: _Buffer,
        me: Member | None,
        on_first_copy: FirstCopyCallback = lambda ref, member: None,
        *,
        begins: Member | None = None,
    ) -> None:
        if self._peers.me is None:
            self._upload({ref: buffer}, {}, on_first_copy, begins)
            return
        deadline_s = time.monotonic() + self._store_s_max
        while True:
            try:
                route = self._locate_block_nodes(ref)
                silent = [peer for peer in route if self._peers.is_silent(peer.address)]
                storing = store(ref, route, replicas=self._replicas, me=me, silent=silent)
                self._run_procedure(storing, buffer, on_first_copy)
                return
            except Unreachable as error:
                self._pause_or_raise(error, deadline_s)

    def _upload(
        self,
        buffers: Mapping[BlockRef, _Buffer],
        holders: Mapping[BlockRef, Sequence[Member]],
        on_first_copy: FirstCopyCallback = lambda ref, member: None,
        begins: Member | None = None,
    ) -> None:
        unstored = [*buffers]
        deadline_s = None
        while unstored:
            try:
                blocks = [
                    OutgoingBlock(ref, buffers[ref].load, self.group(ref), holders.get(ref, ()))
                    for ref in unstored
                ]
                upload = Upload(self._peers, blocks, is_retry=deadline_s is not None)
                if begins is not None and (first := upload.begin(begins)):
                    on_first_copy(unstored[0], first)
                errors = upload.finish()
                if unstored := [*errors]:
                    raise errors[unstored[0]]
            except Unreachable as error:
                deadline_s = deadline_s or time.monotonic() + self._store_s_max
                self._pause_or_raise(error, deadline_s)

    def _pause_or_raise(self, error: Unreachable, deadline_s: float) -> None:
        if time.monotonic() >= deadline_s or self._closing.wait(STORE_RETRY_S):
            raise error
        log.info("storing a block failed and will be retried: %s", error)

    def try_get_many(self, refs: Sequence[BlockRef]) -> dict[BlockRef, bytes]:
        """Download blocks to a client in one round trip, and return those that were received.

        Use :meth:`get` for the others. It tries more nodes, and reports what went wrong.
        """
        try:
            routes = [*map(self._locate_block_nodes, refs)]
        except Unreachable:
            return {}
        sources = (min(route, key=lambda at: self._peers.is_silent(at.address)) for route in routes)
        fetched = download(self._peers, dict(zip(refs, sources, strict=True)))
        return {ref: _decompress_block(ref, data) for ref, data in fetched.items()}

    def get(self, ref: BlockRef) -> bytes:
        """Return a block's contents, decompressed if necessary.

        Raises:
            BlockMissingError: no reachable replica has an intact copy.
        """
        buffer = _MemoryBuffer()
        self._read(ref.stored, buffer)
        return _decompress_block(ref, buffer.data)

    def fetch(self, ref: BlockRef, path: Path) -> Path:
        """Write a block's contents to ``path``, and return the path. The caller owns the file.

        Raises:
            BlockMissingError: no reachable replica has an intact copy.
        """
        # Do not overwrite an existing file, because it could be a hard link into the store.
        delete_file(path)
        if not ref.plain_bytes:
            path.touch()
            self._read(ref, _FileBuffer(path))
            return path
        compressed = path.with_name(f"{path.name}-compressed")
        try:
            self.fetch(ref.stored, compressed)
            with open(compressed, "rb", opener=DELETABLE) as source, open(path, "wb") as file:
                file.writelines(decompress_file(source, ref.plain_bytes, f"block {ref.name}"))
        finally:
            discard_file(compressed)
        return path

    def _read(self, ref: BlockRef, buffer: _Buffer) -> None:
        if self._store is not None and self._run_procedure(
            read_local_copy(ref, self._peers.member), buffer
        ):
            return
        route = sorted(
            self._locate_block_nodes(ref), key=lambda member: self._peers.is_silent(member.address)
        )
        self._run_procedure(read(ref, route), buffer)

    def _locate_block_nodes(self, ref: BlockRef) -> tuple[Member, ...]:
        return self._locate(identifier_of(ref.name))

    def group(self, ref: BlockRef) -> tuple[Member, ...]:
        """Return a block's replica group. Raises Unreachable if the lookup fails."""
        return replica_group(self._locate_block_nodes(ref), self._replicas)

    def _run_procedure(
        self,
        procedure: BlockProcedure[T],
        buffer: _Buffer,
        on_first_copy: FirstCopyCallback = lambda ref, member: None,
    ) -> T:
        return perform(procedure, lambda effect: self._execute(effect, buffer, on_first_copy))

    def _execute(
        self, effect: TransferEffect, buffer: _Buffer, on_first_copy: FirstCopyCallback
    ) -> object:
        match effect:
            case NotifyFirstCopy(ref, member):
                return on_first_copy(ref, member)
            case Ask():
                bulk = isinstance(effect.message, BULK)
                return self._peers.ask(effect, BULK_TIMEOUT_S if bulk else None)
            case LoadPiece(_, offset, length_bytes):
                return buffer.load(offset, length_bytes)
            case StorePiece(_, offset, data):
                buffer.write(offset, data)
                return False
            case UseLocalCopy(ref) if self._store is not None:
                return buffer.use_local_copy(ref, self._store, checked=not self._alone)
            case AdoptBlock(ref) if self._store is not None:
                try:
                    buffer.adopt(ref, self._store)
                except OSError as error:
                    raise Refused(f"this node could not store block {ref.name}: {error}") from error
                return None
            case Throttle():
                # Reads and writes on behalf of users are not rate limited.
                return None
        raise AssertionError(f"{effect} is not asked for in storing and reading")


def _decompress_block(ref: BlockRef, data: bytes) -> bytes:
    return decompress(data, ref.plain_bytes, f"block {ref.name}") if ref.plain_bytes else data


class _MemoryBuffer:
    """An in-memory buffer that is the source or destination of a block transfer."""

    def __init__(self, data: bytes = b"") -> None:
        self._chunks = [data]

    @property
    def data(self) -> bytes:
        return self._chunks[0] if len(self._chunks) == 1 else b"".join(self._chunks)

    def load(self, offset: int, length_bytes: int) -> bytes:
        whole = self.data
        return whole if len(whole) <= length_bytes else whole[offset : offset + length_bytes]

    def write(self, offset: int, data: bytes) -> None:
        if offset == 0:
            self._chunks.clear()
        self._chunks.append(data)

    def use_local_copy(self, ref: BlockRef, store: BlockStore, *, checked: bool) -> bool:
        try:
            data, _ = store.read(ref.name, 0, ref.size_bytes)
        except BlockMissingError:
            return False
        if checked and digest_of(data) != ref.digest:
            raise BlockCorruptError(f"this node's copy of block {ref.name} is damaged")
        self._chunks = [data]
        return True

    def adopt(self, ref: BlockRef, store: BlockStore) -> None:
        store.adopt_bytes(ref, self.data)


class _FileBuffer:
    """A file that is the source or destination of a block transfer."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def load(self, offset: int, length_bytes: int) -> bytes:
        with open(self._path, "rb", buffering=0) as file:
            file.seek(offset)
            return file.read(length_bytes)

    def write(self, offset: int, data: bytes) -> None:
        # Use buffered I/O, because an unbuffered write can be short without raising an error.
        with open(self._path, "r+b") as file:
            if offset == 0:
                file.truncate()
            file.seek(offset)
            file.write(data)

    def use_local_copy(self, ref: BlockRef, store: BlockStore, *, checked: bool) -> bool:
        """Hard-link the path to the store's copy of a block, and return whether there was one.

        The linked data remains available even if the store later deletes the block.
        """
        if checked and store.delete_if_damaged(ref.name) is not None:
            raise BlockCorruptError(f"this node's copy of block {ref.name} was damaged")
        local = store.path_of(ref.name)
        if local is None:
            return False
        try:
            delete_file(self._path)
            os.link(local, self._path)
        except FileNotFoundError:
            # The block has just been deleted from the store.
            self._path.touch()
            return False
        except OSError:
            # The store is on a different file system.
            copy_file(local, self._path)
        return True

    def adopt(self, ref: BlockRef, store: BlockStore) -> None:
        store.adopt_file(ref, self._path)


_Buffer = _MemoryBuffer | _FileBuffer
"""The source or destination of a block transfer."""


class BlockBalancer:
    """Chooses names for a node's result blocks, so that they are spread evenly over the ring.

    A node considers only the members that it knows, and the bytes that it has stored on each of
    them itself. Every node balances its own blocks, so the total is balanced as well. This class is
    thread-safe.

    Args:
        members: returns the known members of the ring.
    """

    def __init__(self, members: Callable[[], Sequence[Member]]) -> None:
        self._members = members
        self._lock = threading.Lock()
        self._seen: tuple[Member, ...] = ()
        self._placement = BlockPlacement(())

    def choose(self, names: Sequence[str], size_bytes: int) -> str:
        """Choose which of the candidate names to use for a block of this size."""
        members = tuple(self._members())
        with self._lock:
            if members != self._seen:
                self._seen = members
                self._placement = BlockPlacement(members, self._placement.loads)
            return self._placement.choose(names, size_bytes)
