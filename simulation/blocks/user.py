"""A simulated client or worker process that stores or reads a block."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, TypeVar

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
from map_reduce.dht.blocks.transfer import StoreResult, read_local_copy
from map_reduce.dht.transport import Ask, Procedure
from map_reduce.dht.transport.effects import AskAll
from map_reduce.errors import BlockCorruptError, BlockMissingError, Unreachable
from map_reduce.messages import BULK, BlockRef, Message
from map_reduce.messages.identifiers import Member, digest_of
from map_reduce.testing.virtual_cluster.world import VirtualProcess
from simulation.blocks.disk import Store
from simulation.blocks.mutants import BlockMutant

T = TypeVar("T")

CHUNK_TIMEOUT_S = 4.0


class TransferRules(Protocol):
    """The settings of a world that determine how blocks are stored and read."""

    mutant: BlockMutant
    replicas: int
    piece_bytes: int


class NodeWithStore(Protocol):
    """Interface of the node on which a :class:`BlockUser` runs, and whose store it can access."""

    store: Store

    def on_disk(self, call: Callable[[], T]) -> VirtualProcess[T]: ...


def store_on_ring(
    world: TransferRules, line: Procedure[tuple[Member, ...]], ref: BlockRef, me: Member | None
) -> BlockProcedure[StoreResult]:
    """Store a block on its replica group.

    Args:
        line: the lookup that finds the block's owner and its successors.
        me: the node that stores the block, or None for a client.
    """
    members = yield from line
    stored: StoreResult = yield from world.mutant.store(
        ref, members, replicas=world.replicas, me=me, piece_bytes=world.piece_bytes
    )
    return stored


def read_from_ring(
    world: TransferRules, line: Procedure[tuple[Member, ...]], ref: BlockRef, me: Member | None
) -> BlockProcedure[None]:
    """Read a block, preferring a local copy. The arguments are as for :func:`store_on_ring`."""
    if me is None or not (yield from read_local_copy(ref, me)):
        members = yield from line
        yield from world.mutant.read(ref, members, piece_bytes=world.piece_bytes)


def await_reply(ask: Ask) -> VirtualProcess[Message]:
    """Send a request and return its reply. Bulk transfers get a longer timeout."""
    if not isinstance(ask.message, BULK):
        reply: Message = yield ask
        return reply
    replies: dict[Member, Message] = yield AskAll({ask.peer: ask.message}, CHUNK_TIMEOUT_S)
    if not replies:
        raise Unreachable(f"{ask.address} gave no answer in time")
    return replies.popitem()[1]


class BlockUser:
    """A simulated client or worker, which holds the bytes of the block being transferred.

    Args:
        process: the node whose local store it can access, if any.
    """

    def __init__(self, data: bytes = b"", process: NodeWithStore | None = None) -> None:
        self.data = data
        self._process = process

    def grant(self, effect: TransferEffect) -> VirtualProcess[Any]:
        """Execute an effect that a procedure in ``dht/blocks/transfer.py`` has yielded."""
        match effect:
            case Ask():
                return (yield from await_reply(effect))
            case LoadPiece(_, offset, length_bytes):
                return self.data[offset : offset + length_bytes]
            case StorePiece(_, offset, data):
                self.data = self.data[:offset] + data
                return False
            case Throttle() | NotifyFirstCopy():
                return None
            case UseLocalCopy(ref) if self._process is not None:
                return (yield from self._read_local_copy(ref, self._process))
            case AdoptBlock(ref) if self._process is not None:
                adopt = partial(self._process.store.adopt, ref, self.data)
                return (yield from self._process.on_disk(adopt))
        raise AssertionError(f"{effect} is not asked for in storing and reading")

    def _read_local_copy(self, ref: BlockRef, process: NodeWithStore) -> VirtualProcess[bool]:
        try:
            data, _ = yield from process.on_disk(partial(process.store.read, ref.name, 0, 1 << 30))
        except BlockMissingError:
            return False
        if digest_of(data) != ref.digest:
            raise BlockCorruptError(f"this node's copy of block {ref.name} is damaged")
        self.data = data
        return True
