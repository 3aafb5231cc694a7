"""Moves one block between this process and its peers.

Each piece waits for a ``Throttle`` effect, so the driver limits how many bytes move per second. A
node has one piece under way at a time. A client can be far away, so it has many
(``client_transfer.py``).

**Reading** takes a block from the first member of its *line* that sends the right bytes. The line
is the owner of the name and all successors that the owner knows. Behind the replica group are
members that were in it until others joined, and still have the blocks that the joiners lack. The
reader checks the digest itself, so it trusts no member, and reports damaged copies to their
holders.

**Storing** is acknowledged once a majority of the replica group has the block::

    the line of the name:  owner  2nd  3rd  4th  5th │ 6th …
                             ✓     ✗    ✓    ✓    ✗  │          3 of 5: acknowledged

All members of the group are tried, one after another. A member answers once it has checked the
digest and has the block on its disk. Repair brings the block to the others. So one copy of an
acknowledged block survives the loss of any two nodes. A block that was not acknowledged can still
be on a few nodes, and repair can spread it, so its name must not be used for other bytes.

An *intermediate* block, which only later stages of its job read, is on any three of the five.
Storing ends as soon as they have it. The node that made the block is one of them if it is in the
group.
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
    BlockRef,
    DamagedBlock,
    Done,
    GetPiece,
    NoBlock,
    Piece,
    PieceStored,
    Ping,
    Pong,
    PutPiece,
    names,
)
from map_reduce.messages.identifiers import (
    PIECE_BYTES,
    Member,
    new_digest,
)


def request(ask: Ask, *kinds: type[Any]) -> BlockProcedure[Any]:
    """Send a request to a peer, and return its reply, which must be of one of ``kinds``.

    Raises:
        Unreachable: no reply came in time.
        Refused, ProtocolError: the reply is of another kind (``transport.refusal``).
    """
    reply = yield ask
    if isinstance(reply, kinds):
        return reply
    raise refusal(ask, reply)


class LocalDiskFull(Refused):
    """This node has no room for a piece, whichever peer sent it."""


def send(ref: BlockRef, peer: Member, *, piece_bytes: int = PIECE_BYTES) -> BlockProcedure[None]:
    """Send the peer a block that is here. On return, the peer has checked and stored it.

    Raises:
        BlockMissingError: the block is no longer here, or cannot be read.
        Unreachable: the peer does not answer.
        Refused: the peer does not take the block.
    """
    offset = 0
    has_more = True
    while has_more:
        data: bytes = yield LoadPiece(ref, offset, piece_bytes)
        yield Throttle(len(data))
        reply = yield from request(Ask(peer, PutPiece(ref, offset, data)), PieceStored)
        if reply.complete:
            return
        offset += len(data)
        has_more = bool(data) and offset < ref.size_bytes
    raise Refused(f"{peer} received all of block {ref.name}, but is still waiting for more")


def receive(
    ref: BlockRef, source: Member, *, piece_bytes: int = PIECE_BYTES
) -> BlockProcedure[bool]:
    """Get a block from the peer, and store it here; return whether it is now complete.

    Raises:
        BlockMissingError: the peer does not have the block.
        BlockCorruptError: the peer's copy does not match the digest.
        Unreachable: the peer does not answer.
        Refused: the peer refuses to send the block.
        LocalDiskFull: there is no room here.
    """
    offset = 0
    digest = new_digest()
    whole: bool = ref.size_bytes == 0 and (yield from _store_piece(ref, 0, b""))
    while offset < ref.size_bytes and not whole:
        length_bytes = min(piece_bytes, ref.size_bytes - offset)
        yield Throttle(length_bytes)
        ask = Ask(source, GetPiece(ref.name, offset, length_bytes))
        reply = yield from request(ask, Piece, NoBlock)
        if isinstance(reply, NoBlock):
            raise BlockMissingError(f"{source} does not have block {ref.name}")
        if not reply.data or len(reply.data) > length_bytes:
            raise BlockCorruptError(f"{source} has a different length for block {ref.name}")
        digest.update(reply.data)
        whole = yield from _store_piece(ref, offset, reply.data)
        offset += len(reply.data)
    if not whole and digest.digest() != ref.digest:
        raise BlockCorruptError(f"{source} has different data for block {ref.name}")
    return whole


def _store_piece(ref: BlockRef, offset: int, data: bytes) -> BlockProcedure[bool]:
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
    piece_bytes: int = PIECE_BYTES,
    stores: bool = True,
) -> BlockProcedure[None]:
    """Get a block from the first of ``sources`` that has an undamaged copy, and store it here.

    Members in ``silent`` are not asked, and members that do not answer are added to it.

    Args:
        stores: whether ``StorePiece`` stores the block, and so calls it complete at the end.

    Raises:
        BlockMissingError: no source has the block; the text names each answer.
        LocalDiskFull: there is no room here.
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
    """Ask a holder to check and replace its copy. This message can be lost, because the next reader
    reports the damage again."""
    try:
        yield from request(Ask(holder, DamagedBlock(ref)), Done)
    except ClusterError:
        return


def read_local_copy(ref: BlockRef, me: Member) -> BlockProcedure[bool]:
    """Whether this node's own store had the block, which costs no message."""
    try:
        own: bool = yield UseLocalCopy(ref)
    except BlockCorruptError:
        yield from report_damage(ref, me)
        return False
    return own


def read(
    ref: BlockRef, line: Sequence[Member], *, piece_bytes: int = PIECE_BYTES
) -> BlockProcedure[None]:
    """Store the block's bytes here, piece by piece; a piece at offset 0 starts again.

    Raises:
        BlockMissingError: no member that answers has an undamaged copy; the text names each answer.
    """
    sources = replica_group(line, len(line))
    yield from fetch(ref, sources, set(), piece_bytes=piece_bytes, stores=False)


class StoreResult(NamedTuple):
    """An acknowledged block: the members of its group, and those that have stored it."""

    group: tuple[Member, ...]
    holders: tuple[Member, ...]


def store(
    ref: BlockRef,
    line: Sequence[Member],
    *,
    replicas: int,
    me: Member | None = None,
    silent: Collection[Member] = (),
    piece_bytes: int = PIECE_BYTES,
) -> BlockProcedure[StoreResult]:
    """Store the bytes that are here under a name.

    Args:
        line: the owner of the name and its successors.
        me: the node whose store can adopt the bytes. It does so last, after the others have read
            them, and only if that makes a majority; otherwise the bytes stay here.
        silent: members that did not answer lately. The others come first, and if these are enough,
            with ``me``, a silent one gets the bytes only if it answers at once.

    Raises:
        Unreachable: too few members of the group stored the block; the text has each answer.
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
        raise too_few_copies(ref, holders, group, problems)
    return StoreResult(group, tuple(holders))


def _store_intermediate(
    ref: BlockRef, group: Sequence[Member], me: Member | None, piece_bytes: int
) -> BlockProcedure[tuple[Member, ...]]:
    """Try one member after another until enough have the block, and return these."""
    wanted = intermediate_copies(len(group))
    holders: list[Member] = []
    problems = []
    own = [member for member in group if member == me]
    others = [member for member in group if member != me]
    while len(holders) < wanted:
        try:
            if own and len(holders) == wanted - 1:  # adopting takes the bytes away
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
        raise too_few_copies(ref, holders, group, problems)
    return tuple(holders)


def too_few_copies(
    ref: BlockRef, holders: Sequence[Member], group: Sequence[Member], problems: Sequence[str]
) -> Unreachable:
    return Unreachable(
        f"block {ref.name} could be stored on only {len(holders)} of {len(group)} nodes: "
        f"{'; '.join(problems)}"
    )


def is_acknowledged(group: Sequence[Member], holders: Sequence[Member]) -> bool:
    """Whether ``holders`` are a majority of the group."""
    return len(holders) >= majority(len(group))
