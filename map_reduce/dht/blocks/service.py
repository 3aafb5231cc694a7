"""Store and read blocks on the ring, from a client or a node.

A block is acknowledged once a majority of its replica group has checked its digest and stored it. A
reader takes it from any replica that answers, and checks the digest again. A compressed block is
stored and sent as it is, and decompressed for the reader.

If several nodes have just died, no majority answers until the ring has dropped them. So storing is
retried for a while, each time on the current group.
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

log = logging.getLogger("map_reduce.blocks.service")

STORE_S_MAX = 20.0
"""How long storing is retried: several times as long as it takes to declare a node dead."""

STORE_RETRY_S = 0.5

FirstCopyCallback = Callable[[BlockRef, Member], object]
"""Called with a block and the first node that keeps it, before others get it; by a client only
for a job's specification. If storing fails and is tried again, it can be called again."""

Locate = Callable[[Identifier], tuple[Member, ...]]
"""Returns the owner of a place on the ring, and its successors."""


class RingBlocks:
    """Stores and reads blocks for a client (``store`` is None) or a node.

    Args:
        replicas: how many copies to keep, if the ring has enough members.
        balancer: chooses between names of a block.
        alone: whether the store's blocks never leave this machine, and end with this process. Then
            their digests are neither computed nor checked.
        store_s_max: seconds after which storing fails.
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
        """The name under which to store a block of this size."""
        return names[0] if self._balancer is None else self._balancer.choose(names, size_bytes)

    def digest_of(self, data: bytes) -> bytes:
        """The digest that a block with these bytes gets."""
        return UNCHECKED if self._alone else digest_of(data)

    def put(
        self,
        name: str,
        data: bytes,
        on_first_copy: FirstCopyCallback = lambda ref, member: None,
        *,
        begins: Member | None = None,
        digest: bytes = b"",
    ) -> BlockRef:
        """Store bytes under a name. If they are a job's specification, ``begins`` is the node that
        a client asks to begin it. ``digest``: that of the bytes, if it is known.

        Raises:
            ClusterError: for 20 seconds, no majority of the replica group acknowledged them; the
                text names the nodes and their answers.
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
        """As a client, store these blocks in one round trip, on the nodes that are not their
        ``holders`` yet. Raises as :meth:`put`."""
        self._upload({ref: _MemoryBuffer(data) for ref, data in blocks.items()}, holders or {})

    def put_file(self, ref: BlockRef, path: Path) -> None:
        """Store a finished file as a block, and delete the file. Raises as :meth:`put`."""
        try:
            self._put(ref, _FileBuffer(path), self._peers.me if self._store is not None else None)
        finally:
            discard_file(path)

    def put_copy(self, ref: BlockRef, path: Path) -> None:
        """Store the bytes of a file as a block, and leave the file. Raises as :meth:`put`."""
        self._put(ref, _FileBuffer(path), None)

    def close(self) -> None:
        """Stop all retries."""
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
        give_up_s = time.monotonic() + self._store_s_max
        while True:
            try:
                line = self._line(ref)
                silent = [peer for peer in line if self._peers.is_silent(peer.address)]
                storing = store(ref, line, replicas=self._replicas, me=me, silent=silent)
                self._run_procedure(storing, buffer, on_first_copy)
                return
            except Unreachable as error:
                self._pause_or_raise(error, give_up_s)

    def _upload(
        self,
        buffers: Mapping[BlockRef, _Buffer],
        holders: Mapping[BlockRef, Sequence[Member]],
        on_first_copy: FirstCopyCallback = lambda ref, member: None,
        begins: Member | None = None,
    ) -> None:
        unstored = [*buffers]
        give_up_s = None
        while unstored:
            try:
                blocks = [
                    OutgoingBlock(ref, buffers[ref].load, self.group(ref), holders.get(ref, ()))
                    for ref in unstored
                ]
                upload = Upload(self._peers, blocks, is_retry=give_up_s is not None)
                if begins is not None and (first := upload.begin(begins)):
                    on_first_copy(unstored[0], first)
                errors = upload.finish()
                if unstored := [*errors]:
                    raise errors[unstored[0]]
            except Unreachable as error:
                give_up_s = give_up_s or time.monotonic() + self._store_s_max
                self._pause_or_raise(error, give_up_s)

    def _pause_or_raise(self, error: Unreachable, give_up_s: float) -> None:
        if time.monotonic() >= give_up_s or self._closing.wait(STORE_RETRY_S):
            raise error
        log.info("storing a block failed and will be tried again: %s", error)

    def get_some(self, refs: Sequence[BlockRef]) -> dict[BlockRef, bytes]:
        """As a client, return those of the blocks that come in one round trip. :meth:`get` asks
        more nodes for the others, and says what is wrong."""
        try:
            lines = [*map(self._line, refs)]
        except Unreachable:
            return {}
        sources = (min(line, key=lambda at: self._peers.is_silent(at.address)) for line in lines)
        fetched = download(self._peers, dict(zip(refs, sources, strict=True)))
        return {ref: _content_of(ref, data) for ref, data in fetched.items()}

    def get(self, ref: BlockRef) -> bytes:
        """The block's bytes.

        Raises:
            BlockMissingError: no replica that answers has an undamaged copy.
        """
        buffer = _MemoryBuffer()
        self._read(ref.stored, buffer)
        return _content_of(ref, buffer.data)

    def fetch(self, ref: BlockRef, path: Path) -> Path:
        """Write the block's bytes to ``path`` and return it. The file belongs to the caller.

        Raises:
            BlockMissingError: no replica that answers has an undamaged copy.
        """
        delete_file(path)  # it can be a hard link to a file of the store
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
        line = sorted(self._line(ref), key=lambda member: self._peers.is_silent(member.address))
        self._run_procedure(read(ref, line), buffer)

    def _line(self, ref: BlockRef) -> tuple[Member, ...]:
        return self._locate(identifier_of(ref.name))

    def group(self, ref: BlockRef) -> tuple[Member, ...]:
        """The nodes on which a block belongs. Raises Unreachable."""
        return replica_group(self._line(ref), self._replicas)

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
                return None  # users need not wait
        raise AssertionError(f"{effect} is not asked for in storing and reading")


def _content_of(ref: BlockRef, data: bytes) -> bytes:
    return decompress(data, ref.plain_bytes, f"block {ref.name}") if ref.plain_bytes else data


class _MemoryBuffer:
    """The bytes of a block in memory, as the source or target of a transfer."""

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
    """The bytes of a block in a file, as the source or target of a transfer."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def load(self, offset: int, length_bytes: int) -> bytes:
        with open(self._path, "rb", buffering=0) as file:
            file.seek(offset)
            return file.read(length_bytes)

    def write(self, offset: int, data: bytes) -> None:
        with open(self._path, "r+b") as file:  # buffered: otherwise a short write raises no error
            if offset == 0:
                file.truncate()
            file.seek(offset)
            file.write(data)

    def use_local_copy(self, ref: BlockRef, store: BlockStore, *, checked: bool) -> bool:
        """Make the path a hard link to the store's own file, if that is undamaged. The bytes stay
        there if the store deletes the block."""
        if checked and store.delete_if_damaged(ref.name) is not None:
            raise BlockCorruptError(f"this node's copy of block {ref.name} was damaged")
        local = store.path_of(ref.name)
        if local is None:
            return False
        try:
            delete_file(self._path)
            os.link(local, self._path)
        except FileNotFoundError:
            self._path.touch()
            return False  # just deleted
        except OSError:  # another file system
            copy_file(local, self._path)
        return True

    def adopt(self, ref: BlockRef, store: BlockStore) -> None:
        store.adopt_file(ref, self._path)


_Buffer = _MemoryBuffer | _FileBuffer
"""The source or target of a block's bytes."""


class BlockBalancer:
    """Chooses names for a node's results so that they spread evenly over the ring.

    A node considers the members that it knows, and the bytes that it has stored on each itself. It
    ignores what others store: each node balances its own blocks, so the total is balanced, too.
    Safe to use from many threads.

    Args:
        members: returns the known members of the ring.
    """

    def __init__(self, members: Callable[[], Sequence[Member]]) -> None:
        self._members = members
        self._lock = threading.Lock()
        self._seen: tuple[Member, ...] = ()
        self._placement = BlockPlacement(())

    def choose(self, names: Sequence[str], size_bytes: int) -> str:
        """The one of ``names`` under which to store a block of this size."""
        members = tuple(self._members())
        with self._lock:
            if members != self._seen:
                self._seen = members
                self._placement = BlockPlacement(members, self._placement.loads)
            return self._placement.choose(names, size_bytes)
