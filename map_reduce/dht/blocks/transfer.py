"""Transfers a single block between this process and its peers.

Each chunk waits for a ``Throttle`` effect, which lets the driver limit the transfer rate. A node
has one chunk in flight at a time. A client can have high latency, so it sends many chunks without
waiting (``client_transfer.py``).

**Reading** fetches a block from the first member that sends the correct data. The candidates (the
``line`` argument) are the owner of the name and all successors that the owner knows. Members beyond
the replica group might have belonged to it until others joined, and still have blocks that the new
members are missing. The reader trusts no member: it verifies the digest itself, and reports corrupt
copies to their holders.

**Storing** is acknowledged once a majority of the replica group has the block::

    owner and successors:  owner  2nd  3rd  4th  5th │ 6th …
                             ✓     ✗    ✓    ✓    ✗  │          3 of 5: acknowledged

All members of the group are tried, one after another. A member responds once it has verified the
digest and written the block to disk. Repair later copies the block to the other members. An
acknowledged block therefore survives the loss of any two nodes. An unacknowledged block can still
exist on a few nodes, and repair can spread it, so its name must not be reused for different data.

An *intermediate* block, which is read only by later stages of its job, is stored on any three of
the five members. Storing finishes as soon as three have it. The node that produced the block is one
of them if it is in the group.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from map_reduce.dht.blocks.effects import (
    AdoptBlock,
    BlockProcedure,
    LoadPiece,
    NotifyFirstCopy,
    StorePiece,
    Throttle,
    UseLocalCopy,
)
from map_reduce.dht.ring.placement import intermediate_copies, majority, replica_group
from map_reduce.dht.transport.effects import Ask, refusal
from map_reduce.errors import (
    BlockCorruptError,
    BlockMissingError,
    ClusterError,
    Refused,
    Unreachable,
)
from map_reduce.messages import (
    BlockChunk,
    BlockRef,
    ChunkStored,
    DamagedBlock,
    Done,
    GetChunk,
    NoBlock,
    Ping,
    Pong,
    PutChunk,
    names,
)
from map_reduce.messages.identifiers import (
    CHUNK_BYTES,
    Member,
    new_digest,
)


def request(ask: Ask, *kinds: type[Any]) -> BlockProcedure[Any]:
    """Send a request to a peer, and return its reply, which must be an instance of ``kinds``.

    Raises:
        Unreachable: the request timed out.
        Refused, ProtocolError: the reply has a different type (see ``refusal`` in
            ``dht/transport/effects.py``).
    """
    reply = yield ask
    if isinstance(reply, kinds):
        return reply
    raise refusal(ask, reply)


class LocalDiskFull(Refused):
    """This node has no space for a chunk, so fetching it from another peer would not help."""


def send(ref: BlockRef, peer: Member, *, piece_bytes: int = CHUNK_BYTES) -> BlockProcedure[None]:
    """Send a local block to a peer, and return once the peer has verified and stored it.

    Raises:
        BlockMissingError: the block no longer exists locally, or cannot be read.
        Unreachable: the peer does not respond.
        Refused: the peer rejects the block.
    """
    offset = 0
    has_more = True
    while has_more:
        data: bytes = yield LoadPiece(ref, offset, piece_bytes)
        yield Throttle(len(data))
        reply = yield from request(Ask(peer, PutChunk(ref, offset, data)), ChunkStored)
        if reply.complete:
            return
        offset += len(data)
        has_more = bool(data) and offset < ref.size_bytes
    raise Refused(f"{peer} received all of block {ref.name}, but is still waiting for more")


def receive(
    ref: BlockRef, source: Member, *, piece_bytes: int = CHUNK_BYTES
) -> BlockProcedure[bool]:
    """Fetch a block from a peer and store it locally. Return whether it is now complete.

    Raises:
        BlockMissingError: the peer does not have the block.
        BlockCorruptError: the peer's copy does not match the digest.
        Unreachable: the peer does not respond.
        Refused: the peer rejects the request.
        LocalDiskFull: this node has no space for the block.
    """
    offset = 0
    digest = new_digest()
    whole: bool = ref.size_bytes == 0 and (yield from _store_chunk(ref, 0, b""))
    while offset < ref.size_bytes and not whole:
        length_bytes = min(piece_bytes, ref.size_bytes - offset)
        yield Throttle(length_bytes)
        ask = Ask(source, GetChunk(ref.name, offset, length_bytes))
        reply = yield from request(ask, BlockChunk, NoBlock)
        if isinstance(reply, NoBlock):
            raise BlockMissingError(f"{source} does not have block {ref.name}")
        if not reply.data or len(reply.data) > length_bytes:
            raise BlockCorruptError(f"{source} has a different length for block {ref.name}")
        digest.update(reply.data)
        whole = yield from _store_chunk(ref, offset, reply.data)
        offset += len(reply.data)
    if not whole and digest.digest() != ref.digest:
        raise BlockCorruptError(f"{source} has different data for block {ref.name}")
    return whole


def _store_chunk(ref: BlockRef, offset: int, data: bytes) -> BlockProcedure[bool]:
    try:
        whole: bool = yield StorePiece(ref, offset, data)
    except Refused as error:
        raise LocalDiskFull(str(error)) from error
    return whole


def fetch(
    ref: BlockRef,
    sources: Sequence[Member],
    silent: set[Member],
    *,
    piece_bytes: int = CHUNK_BYTES,
    stores: bool = True,
) -> BlockProcedure[None]:
    """Fetch a block from the first of ``sources`` that has an intact copy, and store it locally.

    Members in ``silent`` are skipped, and members that do not respond are added to that set.

    Args:
        stores: whether ``StorePiece`` writes to a block store, and thus reports completion.

    Raises:
        BlockMissingError: no source has the block. The message lists each response.
        LocalDiskFull: this node has no space for the block.
    """
    problems = []
    for source in sources:
        if source in silent:
            problems.append(f"{source} does not answer")
            continue
        try:
            whole = yield from receive(ref, source, piece_bytes=piece_bytes)
        except LocalDiskFull:
            raise
        except BlockCorruptError:
            problems.append(f"{source} has a damaged copy")
            yield from report_damage(ref, source)
        except ClusterError as error:
            if isinstance(error, Unreachable):
                silent.add(source)
            problems.append(str(error))
        else:
            if whole or not stores:
                return
            problems.append(f"{source} sent only a part of block {ref.name}")
    raise BlockMissingError(f"no node could send block {ref.name}: {'; '.join(problems)}")


def report_damage(ref: BlockRef, holder: Member) -> BlockProcedure[None]:
    """Ask a holder to verify and replace its copy of a block.

    Errors are ignored, because the next reader will report the corruption again.
    """
    try:
        yield from request(Ask(holder, DamagedBlock(ref)), Done)
    except ClusterError:
        return


def read_local_copy(ref: BlockRef, me: Member) -> BlockProcedure[bool]:
    """Try to read a block from this node's own store, and return whether that succeeded."""
    try:
        own: bool = yield UseLocalCopy(ref)
    except BlockCorruptError:
        yield from report_damage(ref, me)
        return False
    return own


def read(
    ref: BlockRef, line: Sequence[Member], *, piece_bytes: int = CHUNK_BYTES
) -> BlockProcedure[None]:
    """Read a block into the local buffer chunk by chunk. A chunk at offset 0 resets the buffer.

    Raises:
        BlockMissingError: no reachable member has an intact copy. The message lists each response.
    """
    sources = replica_group(line, len(line))
    yield from fetch(ref, sources, set(), piece_bytes=piece_bytes, stores=False)


class StoreResult(NamedTuple):
    """The result of storing a block: its replica group, and the members that have a copy."""

    group: tuple[Member, ...]
    holders: tuple[Member, ...]


def store(
    ref: BlockRef,
    line: Sequence[Member],
    *,
    replicas: int,
    me: Member | None = None,
    silent: Collection[Member] = (),
    piece_bytes: int = CHUNK_BYTES,
) -> BlockProcedure[StoreResult]:
    """Store the locally buffered data as a block on its replica group.

    Args:
        line: the owner of the block's name, followed by the owner's successors.
        me: the local node, whose store can adopt the buffer. It does so last, after the data has
            been sent to the others, and only if this achieves a majority. Otherwise the data stays
            in the buffer.
        silent: members that have recently failed to respond. They are tried after the others. If
            the others and ``me`` form a majority, a silent member gets the data only if it responds
            to a ping.

    Raises:
        Unreachable: too few members of the group stored the block. The message lists each response.
    """
    group = replica_group(line, replicas)
    if names.is_intermediate(ref.name):
        in_order = sorted(group, key=lambda member: member in silent)
        return StoreResult(group, (yield from _store_intermediate(ref, in_order, me, piece_bytes)))
    holders: list[Member] = []
    problems = []
    own = [member for member in group if member == me]

    for member in sorted(group, key=lambda member: (member == me, member in silent)):
        try:
            if member == me:
                if not is_acknowledged(group, [*holders, me]):
                    break
                yield AdoptBlock(ref)
            else:
                if member in silent and is_acknowledged(group, [*holders, *own]):
                    yield from request(Ask(member, Ping()), Pong)
                yield from send(ref, member, piece_bytes=piece_bytes)
        except ClusterError as error:
            problems.append(str(error))
        else:
            holders.append(member)
            if len(holders) == 1:
                yield NotifyFirstCopy(ref, member)
    if not is_acknowledged(group, holders):
        raise make_too_few_copies_error(ref, holders, group, problems)
    return StoreResult(group, tuple(holders))


def _store_intermediate(
    ref: BlockRef, group: Sequence[Member], me: Member | None, piece_bytes: int
) -> BlockProcedure[tuple[Member, ...]]:
    """Send an intermediate block to members until enough have it, and return its holders."""
    wanted = intermediate_copies(len(group))
    holders: list[Member] = []
    problems = []
    own = [member for member in group if member == me]
    others = [member for member in group if member != me]
    while len(holders) < wanted:
        try:
            # Store the local copy last, because adopting the buffer consumes it.
            if own and len(holders) == wanted - 1:
                member = own.pop()
                yield AdoptBlock(ref)
            elif others:
                member = others.pop(0)
                yield from send(ref, member, piece_bytes=piece_bytes)
            else:
                break
        except ClusterError as error:
            problems.append(str(error))
        else:
            holders.append(member)
    if len(holders) < wanted:
        raise make_too_few_copies_error(ref, holders, group, problems)
    return tuple(holders)


def make_too_few_copies_error(
    ref: BlockRef, holders: Sequence[Member], group: Sequence[Member], problems: Sequence[str]
) -> Unreachable:
    return Unreachable(
        f"block {ref.name} could be stored on only {len(holders)} of {len(group)} nodes: "
        f"{'; '.join(problems)}"
    )


def is_acknowledged(group: Sequence[Member], holders: Sequence[Member]) -> bool:
    """Return whether ``holders`` form a majority of the replica group."""
    return len(holders) >= majority(len(group))
