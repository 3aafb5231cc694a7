"""Move one block between this process and a peer, and make a replica group hold the same blocks.

Only one piece is under way at a time, and each waits until it is allowed (``Allow``). So the driver
limits how many bytes move per second.

The owner of an arc makes its replica group hold the same blocks in it::

    predecessor        owner      2nd      3rd          it asks each of the others for the
    ────●─────────────────●────────●────────●─────▶     difference, fetches all that it lacks, and
         (    its arc     ]                              sends each one the blocks still missing

A block that several members lack is fetched once and sent once to each: no byte moves needlessly.

**Blocks of ended jobs are not brought back** (:class:`Deletions`). A master tells every node once
that a job has ended. A node that was paused or cut off then still holds copies, and would give them
to others as missing blocks. So each node remembers what it was told, and tells every node that
offers it such a block.

Nodes remember this for a day (``KEPT_S``), and over restarts if they have a data folder. A node
that was away for longer can bring back the blocks of an ended job, and so can one whose neighbours
lost their memory in a restart. That takes room but harms no job, because ids are never used again.

**The copies are counted from outside the ring** (:func:`health`). Every member is asked once how
much it holds in each arc of the ring: number, bytes, digest::

    arc (a, b]      b: 12 blocks, d1    c: 12 blocks, d1    d: 12 blocks, d1     all is well
    arc (b, c]      c: 10 blocks, d2    d: 10 blocks, d2    e:  9 blocks, d3     list these

Blocks are listed and counted one by one only if the members of a replica group differ, and at most
``COUNTED_MAX`` in total. Beyond that, the numbers alone give a minimum of missing copies. So a
healthy ring costs one request for each member (and each ``ARCS_MAX`` arcs), however much it holds.
The result can be slightly out of date, since blocks come and go.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Sequence
from typing import Any, NamedTuple, TypeVar

import msgspec

from map_reduce.errors import (
    BlockCorruptError,
    BlockMissingError,
    ClusterError,
    ProtocolError,
    Refused,
    Unreachable,
)
from map_reduce.messages import (
    BlockRef,
    DamagedBlock,
    Done,
    EndedJob,
    GetPiece,
    NoBlock,
    Piece,
    PieceStored,
    Ping,
    Pong,
    PutPiece,
)
from map_reduce.messages.identifiers import (
    PIECE_BYTES,
    Member,
    new_digest,
)
from map_reduce.ring.placement import majority, replica_group
from map_reduce.transport import Ask, refusal

T = TypeVar("T")


# ----------------------------------------------------------------------
# The effects of a block procedure, besides messages to peers.
#
# A driver carries out one effect at a time, returns its answer or raises the documented error, and
# holds no lock meanwhile. "Here" is the place whose bytes it moves: a node's store, or a client's
# memory or file.


class Load(msgspec.Struct, frozen=True):
    """Read a piece of a block that is here: ``length_bytes``, or the rest of the block. -> bytes

    Raises:
        BlockMissingError: the block is no longer here, or cannot be read.
    """

    ref: BlockRef
    offset: int
    length_bytes: int


class Keep(msgspec.Struct, frozen=True):
    """Store a piece here. -> bool: whether the block is complete and safe.

    Raises:
        BlockCorruptError: all bytes came and do not match the digest; none are kept.
        Refused: there is no room.
    """

    ref: BlockRef
    offset: int
    data: bytes


class TakeOwn(msgspec.Struct, frozen=True):
    """Use the copy in this node's own store, if there is an undamaged one. -> bool

    Raises:
        BlockCorruptError: the copy is damaged.
    """

    ref: BlockRef


class Adopt(msgspec.Struct, frozen=True):
    """Move the bytes that are here into this node's own store as a whole block. -> None"""

    ref: BlockRef


class Verify(msgspec.Struct, frozen=True):
    """Check a block here against its digest. -> BlockRef | None: the expected block if it was
    damaged, and is now set aside."""

    name: str


class Discard(msgspec.Struct, frozen=True):
    """Delete a block here. -> None"""

    ref: BlockRef


class End(msgspec.Struct, frozen=True):
    """Stop a job here, and delete its blocks. -> None"""

    job: EndedJob


class KeptFirst(msgspec.Struct, frozen=True):
    """Note that a member is the first one that keeps the block. -> None"""

    ref: BlockRef
    member: Member


class Allow(msgspec.Struct, frozen=True):
    """Wait until ``size_bytes`` bytes may be moved. -> None

    Raises:
        Unreachable: no more bytes may be moved.
    """

    size_bytes: int


class Wait(msgspec.Struct, frozen=True):
    """Let time pass. -> None"""

    seconds: float


class UseDisk(NamedTuple):
    """Returns the result of the call, which reads or writes blocks. Raises MapReduceError."""

    call: Callable[[], Any]


TransferEffect = (
    Ask | Load | Keep | TakeOwn | Adopt | Verify | Discard | End | KeptFirst | Allow | Wait
)

BlockProcedure = Generator[TransferEffect, Any, T]
"""A Procedure (``transport/__init__.py``) with these effects."""


def request(ask: Ask, *kinds: type[Any]) -> BlockProcedure[Any]:
    """Ask, and return a reply of one of ``kinds``.

    Raises:
        Unreachable: no reply came in time.
        Refused, ProtocolError: the reply is of another kind (``transport.refusal``).
    """
    reply = yield ask
    if isinstance(reply, kinds):
        return reply
    raise refusal(ask, reply)


# ----------------------------------------------------------------------
# The parts of a block that have arrived.


RANGES_MAX = 1024
"""Pieces come almost in order: a sender with more gaps wants to fill up the memory."""


class Pieces:
    """The set of received ranges of ``size_bytes`` bytes, kept merged and ordered."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self._ranges: list[tuple[int, int]] = []

    def add(self, offset: int, length_bytes: int) -> None:
        """Note a piece.

        Raises:
            ProtocolError: the piece is not inside the block, or there are too many gaps between
                pieces.
        """
        start, end = offset, offset + length_bytes
        if start < 0 or end > self._size_bytes:
            raise ProtocolError(
                f"a piece at {start}…{end} does not fit a block of {self._size_bytes} bytes"
            )
        if len(self._ranges) >= RANGES_MAX and start != self._ranges[-1][1]:
            raise ProtocolError(f"pieces with more than {RANGES_MAX} gaps between them")
        apart = []
        for low, high in self._ranges:
            if high < start or low > end:
                apart.append((low, high))
            else:
                start, end = min(start, low), max(end, high)
        self._ranges = sorted([*apart, (start, end)])

    @property
    def complete(self) -> bool:
        return self._ranges == [(0, self._size_bytes)]


# ----------------------------------------------------------------------


class NoRoomHere(Refused):
    """This node has no room for a piece, whichever peer sent it."""


def send(
    ref: BlockRef, peer: Member, *, piece_bytes: int = PIECE_BYTES, begins: bool = False
) -> BlockProcedure[None]:
    """Send the peer a block that is here. On return, the peer has checked and stored it.

    ``begins``: see :class:`PutPiece`.

    Raises:
        BlockMissingError: the block is no longer here, or cannot be read.
        Unreachable: the peer does not answer.
        Refused: the peer does not take the block.
    """
    offset = 0
    while True:
        data: bytes = yield Load(ref, offset, piece_bytes)
        yield Allow(len(data))
        reply = yield from request(Ask(peer, PutPiece(ref, offset, data, begins)), PieceStored)
        offset += len(data)
        if reply.complete:
            return
        if not data or offset >= ref.size_bytes:
            raise Refused(f"{peer} received all of block {ref.name}, but still waits for more")


def receive(
    ref: BlockRef, source: Member, *, piece_bytes: int = PIECE_BYTES
) -> BlockProcedure[bool]:
    """Get a block from the peer, and store it here; return whether ``Keep`` called it complete.

    Raises:
        BlockMissingError: the peer does not have the block.
        BlockCorruptError: the peer's copy does not match the digest.
        Unreachable: the peer does not answer.
        Refused: the peer refuses to send the block.
        NoRoomHere: there is no room here.
    """
    offset, digest = 0, new_digest()
    whole: bool = ref.size_bytes == 0 and (yield from _keep(ref, 0, b""))
    while offset < ref.size_bytes and not whole:
        length_bytes = min(piece_bytes, ref.size_bytes - offset)
        yield Allow(length_bytes)
        ask = Ask(source, GetPiece(ref.name, offset, length_bytes))
        reply = yield from request(ask, Piece, NoBlock)
        if isinstance(reply, NoBlock):
            raise BlockMissingError(f"{source} does not have block {ref.name}")
        if not reply.data or len(reply.data) > length_bytes:
            raise BlockCorruptError(f"{source} has a different length for block {ref.name}")
        digest.update(reply.data)
        whole = yield from _keep(ref, offset, reply.data)
        offset += len(reply.data)
    if not whole and digest.digest() != ref.digest:
        raise BlockCorruptError(f"{source} has different data for block {ref.name}")
    return whole


def _keep(ref: BlockRef, offset: int, data: bytes) -> BlockProcedure[bool]:
    try:
        whole: bool = yield Keep(ref, offset, data)
    except Refused as error:
        raise NoRoomHere(str(error)) from error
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
        stores: whether ``Keep`` stores the block, and so calls it complete at the end.

    Raises:
        BlockMissingError: no source has the block; the text names each answer.
        NoRoomHere: there is no room here.
    """
    problems = []
    for source in sources:
        if source in silent:
            problems.append(f"{source} does not answer")
            continue
        try:
            whole = yield from receive(ref, source, piece_bytes=piece_bytes)
        except NoRoomHere:
            raise
        except BlockCorruptError:
            problems.append(f"{source} has a damaged copy")
            yield from tell_of_damage(ref, source)
        except ClusterError as error:
            if isinstance(error, Unreachable):
                silent.add(source)
            problems.append(str(error))
        else:
            if whole or not stores:
                return
            problems.append(f"{source} sent only a part of block {ref.name}")
    raise BlockMissingError(f"no node could send block {ref.name}: {'; '.join(problems)}")


def tell_of_damage(ref: BlockRef, holder: Member) -> BlockProcedure[None]:
    """Ask a holder to check and replace its copy. This message can be lost, because the next reader
    reports the damage again."""
    try:
        yield from request(Ask(holder, DamagedBlock(ref)), Done)
    except ClusterError:
        return


# ----------------------------------------------------------------------
# Reading a block: from the first member of its line that sends the right bytes.
#
# The line is all members that the owner names. Behind the replica group are members that were in it
# until others joined, and still have the blocks that the joiners lack. The reader checks the digest
# itself, so it trusts no member, and reports damaged copies to their holders.


def read_own(ref: BlockRef, me: Member) -> BlockProcedure[bool]:
    """Whether this node's own store had the block, which costs no message."""
    try:
        own: bool = yield TakeOwn(ref)
    except BlockCorruptError:
        yield from tell_of_damage(ref, me)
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


# ----------------------------------------------------------------------
# Storing a block: it is acknowledged once a majority of its replica group keeps it.
#
#     the line of the name:  owner  2nd  3rd  4th  5th │ 6th …
#                              ✓     ✗    ✓    ✓    ✗  │          3 of 5: acknowledged
#
# All members of the group are tried, one after another. A member answers once it has checked the
# digest and has the block on its disk. Repair brings the block to the others. So one copy of an
# acknowledged block survives the loss of any two nodes. A block that was not acknowledged can still
# be on a few nodes, and repair can spread it, so its name must not be used for other bytes.


class Stored(NamedTuple):
    """An acknowledged block: the members of its group, and those that have stored it."""

    group: tuple[Member, ...]
    keepers: tuple[Member, ...]


def store(
    ref: BlockRef,
    line: Sequence[Member],
    *,
    replicas: int,
    me: Member | None = None,
    silent: Collection[Member] = (),
    piece_bytes: int = PIECE_BYTES,
    begins: Member | None = None,
) -> BlockProcedure[Stored]:
    """Store the bytes that are here under a name.

    Args:
        line: the owner of the name and its successors.
        me: the node whose store can adopt the bytes. It does so last, after the others have read
            them, and only if that makes a majority; otherwise the bytes stay here.
        silent: members that did not answer lately. The others come first, and if these are enough,
            with ``me``, a silent one gets the bytes only if it answers at once.
        begins: the bytes are a job's specification, and the first other member that keeps them
            begins the job: this one, if possible.

    Raises:
        Unreachable: no majority of the group stored the block; the text names each answer.
    """
    group = replica_group(line, replicas)
    keepers: list[Member] = []
    problems = []
    own = [member for member in group if member == me]

    def rank(member: Member) -> tuple[bool, bool, bool]:
        return member == me, member in silent, member != begins

    for member in sorted(group, key=rank):
        try:
            if member == me:
                if not is_acknowledged(group, [*keepers, me]):
                    break
                yield Adopt(ref)
            else:
                if member in silent and is_acknowledged(group, [*keepers, *own]):
                    yield from request(Ask(member, Ping()), Pong)
                begin = begins is not None and not keepers
                yield from send(ref, member, piece_bytes=piece_bytes, begins=begin)
        except ClusterError as error:
            problems.append(str(error))
        else:
            keepers.append(member)
            if len(keepers) == 1:
                yield KeptFirst(ref, member)
    if not is_acknowledged(group, keepers):
        raise Unreachable(
            f"block {ref.name} could be stored on only {len(keepers)} of {len(group)} nodes: "
            f"{'; '.join(problems)}"
        )
    return Stored(group, tuple(keepers))


def is_acknowledged(group: Sequence[Member], keepers: Sequence[Member]) -> bool:
    """Whether ``keepers`` are a majority of the group."""
    return len(keepers) >= majority(len(group))
